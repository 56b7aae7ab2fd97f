"""From the listed files to samples: the order of documents, their packing, and the position of a reader."""
