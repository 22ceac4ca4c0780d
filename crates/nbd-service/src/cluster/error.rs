//! Errors in the cluster configuration.

use std::fmt;
use std::path::PathBuf;

use nbd_model::{InvalidName, ShardId, ShardMapError};

use super::address::InvalidAddress;
use super::{VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};
use crate::units::UnitError;

/// Why a cluster configuration is rejected. The message names the source, the field, the value and
/// the allowed values.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read cluster file {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The TOML (or the JSON in `NBD_SHARDS`) has a syntax error, an unknown or missing field, or a
    /// wrong type.
    #[error("{origin}: {location}: {message}")]
    Parse {
        origin: ConfigSource,
        /// Line number and text, or the variable.
        location: String,
        /// The parser's error message.
        message: String,
    },
    /// A field whose value breaks a rule.
    #[error("{origin}: {field} = {value}: {problem}")]
    Field {
        origin: ConfigSource,
        /// Path of the field, as in `nodes[0].nbd`, or the variable.
        field: String,
        value: String,
        problem: InvalidValue,
    },
}

/// The rule that a value breaks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    /// Not a cluster or node name.
    #[error(transparent)]
    Name(InvalidName),
    /// Not `host:port`.
    #[error("{0}")]
    Address(InvalidAddress),
    /// Port 0 in an address that other processes connect to.
    #[error("port 0 cannot be reached by others; use 1 to 65535")]
    PortZero,
    /// The value must be unique, but also appears in the named field.
    #[error("the same value as {0}; each must be different")]
    Duplicate(String),
    #[error(transparent)]
    Shards(ShardMapError),
    /// A replica is on an undefined node. Holds the list of defined nodes.
    #[error("no such node; the nodes are {0}")]
    UnknownNode(String),
    /// A preferred leader has no replica of its shard. Holds the list of the shard's nodes.
    #[error("not a replica of this shard; its replicas are {0}")]
    NotAReplica(String),
    #[error(transparent)]
    Size(UnitError),
    #[error("use a multiple of 512 bytes, from {VOLUME_BYTES_MIN} to {VOLUME_BYTES_MAX}")]
    VolumeSize,
    #[error("{0}; `nbdctl cluster id` prints it")]
    ClusterId(nbd_model::InvalidClusterId),
    #[error("use true or false")]
    NotBool,
    #[error("it is not UTF-8")]
    NotUtf8,
}

/// Where a cluster description came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigSource {
    /// A `cluster.toml`.
    File(PathBuf),
    Environment,
    /// Built in code.
    Program,
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Environment => f.pad("environment"),
            Self::Program => f.pad("cluster"),
        }
    }
}

impl ConfigSource {
    pub(super) fn field(
        &self,
        field: impl Into<String>,
        value: impl fmt::Display,
        problem: InvalidValue,
    ) -> ConfigError {
        let (origin, value) = (self.clone(), value.to_string());
        ConfigError::Field { origin, field: field.into(), value, problem }
    }

    pub(super) fn shard_map_error(&self, error: ShardMapError) -> ConfigError {
        let (field, value) = match &error {
            ShardMapError::Shards { shards } => (self.shards_field().to_owned(), *shards),
            ShardMapError::Replicas { shard, replicas } => (self.replicas_field(*shard), *replicas),
            ShardMapError::Repeated { shard, node } => {
                let field = self.replicas_field(*shard);
                return self.field(field, node.clone(), InvalidValue::Shards(error));
            }
        };
        self.field(field, format_args!("{value} entries"), InvalidValue::Shards(error))
    }

    /// The name of the shard list in error messages.
    const fn shards_field(&self) -> &'static str {
        match self {
            Self::Environment => "NBD_SHARDS",
            Self::File(_) | Self::Program => "shards",
        }
    }

    /// The name of a shard's replica list in error messages.
    pub(super) fn replicas_field(&self, shard: ShardId) -> String {
        match self {
            Self::Environment => format!("NBD_SHARDS[{shard}]"),
            Self::File(_) | Self::Program => format!("shards[{shard}].replicas"),
        }
    }

    /// The name of the default volume size in error messages.
    pub(super) const fn default_size_field(&self) -> &'static str {
        match self {
            Self::Environment => "NBD_DEFAULT_SIZE",
            Self::File(_) | Self::Program => "volumes.default_size",
        }
    }
}
