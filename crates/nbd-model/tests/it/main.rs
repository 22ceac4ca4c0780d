//! Tests of the shared types through their public interface.

mod placement;
