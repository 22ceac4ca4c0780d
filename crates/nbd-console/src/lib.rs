//! The pages of the web console, without I/O.
