//! Fuzzes the client's handshake and reply decoder with input from a hostile server.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nbd_proto::fuzzing::client(data));
