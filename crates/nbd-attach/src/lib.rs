//! Kernel block devices that survive lost connections.
