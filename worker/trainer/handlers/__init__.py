"""The trainer's work on each kind of request. The process imports these files once its libraries are set up."""
