"""Pictures from files, folders and scans."""
