"""HTML building blocks shared by the pages: table cells and charts."""
