"""Commands for operators: access control, round control and backup."""
