//! The text that `nbdctl join` takes: `cb1-`, and these bytes in Base64 for URLs.
//!
//! ```text
//! | kind u8 | cluster ID, 16 | pin, 32 | secret, 32 | addresses, with commas | checksum, 4 |
//! ```

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nbd_api::enrolment::{InvitationKind, Secret};

use crate::digest::{hex, sha256};

const PREFIX: &str = "cb1-";

/// Some of five machines answer, and the token stays short enough to paste.
const ADDRESSES_MAX: usize = 5;

/// An invitation, with all that its holder needs to find and to recognize the cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// For the checks before the join. The cluster's own record decides.
    pub kind: InvitationKind,
    pub cluster_id: [u8; 16],
    /// The host and port of some control APIs.
    pub addresses: Vec<String>,
    /// The SHA-256 of the CA's certificate.
    pub pin: [u8; 32],
    pub secret: [u8; 32],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidToken {
    #[error("this is no join token: `nbdctl invite` prints one, which begins with {PREFIX}")]
    Foreign,
    #[error("the join token is cut off or mistyped: copy it again, or run `nbdctl invite`")]
    Damaged,
}

impl JoinToken {
    /// The text for `nbdctl join`.
    #[must_use]
    pub fn text(&self) -> Secret {
        let kind = (0..).zip(InvitationKind::ALL).find(|it| it.1 == self.kind).map_or(0, |it| it.0);
        let addresses = self.addresses[..self.addresses.len().min(ADDRESSES_MAX)].join(",");
        let mut bytes =
            [&[kind][..], &self.cluster_id, &self.pin, &self.secret, addresses.as_bytes()].concat();
        bytes.extend_from_slice(&sha256(&bytes)[..4]);
        Secret(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
    }

    /// The secret, as the request to join carries it.
    #[must_use]
    pub fn secret_text(&self) -> Secret {
        Secret(hex(&self.secret))
    }

    /// Whether `ca` is the CA of the cluster.
    #[must_use]
    pub fn pins(&self, ca: &nbd_tls::Certificate) -> bool {
        sha256(&ca.der) == self.pin
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        let (kind, rest) = body.split_first().filter(|_| sha256(body).starts_with(sum))?;
        let (cluster_id, rest) = rest.split_first_chunk()?;
        let (pin, rest) = rest.split_first_chunk()?;
        let (secret, rest) = rest.split_first_chunk()?;
        let addresses = str::from_utf8(rest).ok()?.split(',').take(ADDRESSES_MAX);
        Some(Self {
            kind: *InvitationKind::ALL.get(usize::from(*kind))?,
            cluster_id: *cluster_id,
            addresses: addresses.map(str::to_owned).collect(),
            pin: *pin,
            secret: *secret,
        })
    }
}

impl FromStr for JoinToken {
    type Err = InvalidToken;

    /// Mail programs break long lines, and people paste the whole command.
    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let text = text.replace(|c: char| c.is_whitespace() || c == '\u{feff}', "");
        let token = text.strip_prefix("nbdctljoin").unwrap_or(&text);
        Self::decode(token.strip_prefix(PREFIX).ok_or(InvalidToken::Foreign)?)
            .ok_or(InvalidToken::Damaged)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}
