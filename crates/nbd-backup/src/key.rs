//! The key of a repository, and the keys and names that are derived from it.

use std::fmt::{self, Write as _};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::id::from_hex;
use crate::piece::Role;
use crate::{Error, Id, Result};

const SALT: &[u8] = b"cinderblock backup 1";

/// The length of the authentication tag at the end of each piece.
pub(crate) const TAG_BYTES: usize = 16;

/// The secret of a repository.
#[derive(Clone)]
pub struct Key([u8; 32]);

/// The key of one object. A path never gets a second content, so offsets are unique nonces.
pub(crate) struct ObjectKey(LessSafeKey);

impl Key {
    /// A new random key.
    #[must_use]
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    /// Reads the content of a key file: 64 hexadecimal digits, or the 32 bytes themselves.
    ///
    /// # Errors
    /// The content has another form.
    pub fn parse(file: &[u8]) -> Result<Self> {
        let digits =
            |text: &str| from_hex(&text.trim_start_matches('\u{feff}').trim().to_ascii_lowercase());
        let key = match str::from_utf8(file) {
            // Text of 32 bytes is a password or half a key, which must not protect a repository.
            Ok(text) => digits(text),
            Err(_) => file.try_into().ok().or_else(|| digits(&from_utf16(file)?)),
        };
        key.map(Self).ok_or(Error::InvalidKey)
    }

    /// The content of a key file. It is text, so that users can print it or paste it.
    #[must_use]
    pub fn to_file(&self) -> String {
        let mut text = String::new();
        for byte in self.0 {
            let _ = write!(text, "{byte:02x}");
        }
        text + "\n"
    }

    /// A hash of `text` that only holders of the key can compute.
    pub(crate) fn hash(&self, purpose: &str, text: &str) -> Id {
        let bytes = self.derive(purpose, text);
        Id(std::array::from_fn(|at| bytes[at]))
    }

    pub(crate) fn for_object(&self, path: &str) -> ObjectKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.derive("object", path));
        ObjectKey(LessSafeKey::new(key.expect("AES-256 takes 32 bytes")))
    }

    fn derive(&self, purpose: &str, text: &str) -> [u8; 32] {
        let mut bytes = [0; 32];
        Salt::new(HKDF_SHA256, SALT)
            .extract(&self.0)
            .expand(&[purpose.as_bytes(), b":", text.as_bytes()], HKDF_SHA256)
            .and_then(|output| output.fill(&mut bytes))
            .expect("SHA-256 gives 32 bytes");
        bytes
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

impl ObjectKey {
    /// Encrypts in place. The last [`TAG_BYTES`] of `piece` receive the tag.
    pub(crate) fn seal(&self, role: Role, offset: u32, piece: &mut [u8]) {
        let (content, end) = piece.split_at_mut(piece.len() - TAG_BYTES);
        let role = Aad::from(role.associated_data());
        let tag = self.0.seal_in_place_separate_tag(nonce(offset), role, content);
        end.copy_from_slice(tag.expect("a piece is far below the limit of AES-GCM").as_ref());
    }

    /// Decrypts in place, and returns the length without the tag. Returns `None` unless `piece` was
    /// sealed for this object, offset and role.
    pub(crate) fn open(&self, role: Role, offset: u32, piece: &mut [u8]) -> Option<usize> {
        let role = Aad::from(role.associated_data());
        Some(self.0.open_in_place(nonce(offset), role, piece).ok()?.len())
    }
}

/// Decodes UTF-16 with a byte order mark, in which Windows PowerShell saves text.
fn from_utf16(file: &[u8]) -> Option<String> {
    let unit: fn([u8; 2]) -> u16 = match file {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let (pairs, []) = file.as_chunks::<2>() else { return None };
    char::decode_utf16(pairs.iter().copied().map(unit)).map(|it| it.ok()).collect()
}

fn nonce(offset: u32) -> Nonce {
    let mut nonce = [0; 12];
    nonce[8..].copy_from_slice(&offset.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Asks the kernel each time. A generator in the process would repeat itself in a cloned machine.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel has a random generator");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_survives_editors_and_a_password_is_no_key() {
        let key = Key([0xab; 32]);
        let text = key.to_file();
        let edited = format!("\u{feff}{}\r\n", text.trim().to_uppercase());
        let little = Vec::from_iter(edited.encode_utf16().flat_map(u16::to_le_bytes));
        let big = Vec::from_iter(edited.encode_utf16().flat_map(u16::to_be_bytes));
        for file in [text.as_bytes(), edited.as_bytes(), &key.0, &little, &big] {
            assert_eq!(Key::parse(file).unwrap().0, key.0);
        }
        for file in ["", &text[..32], &text[1..], &text.repeat(2), &"é".repeat(32)] {
            assert!(matches!(Key::parse(file.as_bytes()), Err(Error::InvalidKey)));
        }
        assert_eq!(format!("{key:?}"), "Key(..)");
    }

    #[test]
    fn a_piece_opens_only_in_its_place() {
        let key = Key::generate();
        let mut piece = [7; 1 + TAG_BYTES];
        key.for_object("a").seal(Role::Chunk(1), 5, &mut piece);
        let open = |path, role, offset| key.for_object(path).open(role, offset, &mut { piece });
        assert_eq!(open("a", Role::Chunk(1), 5), Some(1));
        assert_eq!(open("b", Role::Chunk(1), 5), None);
        assert_eq!(open("a", Role::Chunk(2), 5), None);
        assert_eq!(open("a", Role::Page(1), 5), None);
        assert_eq!(open("a", Role::Chunk(1), 6), None);
    }
}
