//! Fuzzes the server's handshake with input from a hostile client.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nbd_proto::fuzzing::handshake(data));
