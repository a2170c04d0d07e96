"""The task types, which turn the rows of a site's data into training examples."""
