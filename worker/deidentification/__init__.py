"""Finding personal identifiers in a site's records, and replacing them with invented values. Nothing here sends."""
