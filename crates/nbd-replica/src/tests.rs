//! Tests of the sessions of the data path, which need a whole running node.

mod relay;
mod watch;
