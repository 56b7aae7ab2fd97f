"""Which files a run reads: the search below a path, the rules that ignore or refuse files, and the manifest."""
