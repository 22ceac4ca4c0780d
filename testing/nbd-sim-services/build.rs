//! Exports the function that replaces the system's random numbers: see the crate `nbd-sim-os`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-link-arg-bins=-Wl,--export-dynamic-symbol=getrandom");
}
