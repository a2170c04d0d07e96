"""Image loading from files, class folders and high-bit-depth scans."""
