//! Serves the key-value store on a node: rights, reads, watches and limits.
