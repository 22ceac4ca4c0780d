"""The part of kernel-nbd that runs on the host. Start reading at `cli`."""
