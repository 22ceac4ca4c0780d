//! The cipher: ChaCha20-Poly1305 with random nonces, which are safe for so few messages.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nbd_api::enrolment::Secret;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use serde::{Deserialize, Serialize};

const ID_BYTES: usize = 9;

/// An encrypted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sealed {
    pub(super) key_id: String,
    /// The nonce, the encrypted bytes and the tag, in Base64.
    pub(super) ciphertext: String,
}

#[derive(Debug)]
pub(super) struct Key {
    pub(super) text: Secret,
    /// Tells keys apart, and is no secret.
    pub(super) id: String,
}

impl Key {
    pub(super) fn new(text: Secret) -> Self {
        let id = STANDARD.encode(&derive(&text, "cinderblock sealing id").as_ref()[..ID_BYTES]);
        Self { text, id }
    }

    pub(super) fn seal(&self, purpose: &str, mut bytes: Vec<u8>) -> Option<Sealed> {
        let random: [u8; NONCE_LEN] = rand::random();
        let nonce = Nonce::assume_unique_for_key(random);
        self.cipher()?.seal_in_place_append_tag(nonce, Aad::from(purpose), &mut bytes).ok()?;
        let ciphertext = STANDARD.encode([random.as_slice(), &bytes].concat());
        Some(Sealed { key_id: self.id.clone(), ciphertext })
    }

    pub(super) fn open(&self, purpose: &str, sealed: &Sealed) -> Option<Vec<u8>> {
        let mut bytes = STANDARD.decode(&sealed.ciphertext).ok()?;
        let (random, rest) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*random);
        Some(self.cipher()?.open_in_place(nonce, Aad::from(purpose), rest).ok()?.to_vec())
    }

    fn cipher(&self) -> Option<LessSafeKey> {
        let bytes = derive(&self.text, "cinderblock sealing key");
        UnboundKey::new(&CHACHA20_POLY1305, bytes.as_ref()).ok().map(LessSafeKey::new)
    }
}

/// Stored secrets depend on this function and its labels, so they must never change.
fn derive(text: &Secret, label: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, text.0.as_bytes()), label.as_bytes())
}
