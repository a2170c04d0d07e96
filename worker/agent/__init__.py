"""The agent process, which talks to the coordinator and enforces the site policy. It never imports torch."""
