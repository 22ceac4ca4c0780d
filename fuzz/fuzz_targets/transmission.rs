//! Fuzzes the server's transmission phase with input from a hostile client.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| nbd_proto::fuzzing::transmission(data));
