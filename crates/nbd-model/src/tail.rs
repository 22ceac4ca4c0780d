//! The tagged tail of a record, which holds the fields that later format levels add.
//!
//! ```text
//! each field: | tag u8 | length u16 | value |
//! ```
//!
//! Tags ascend. A field with its default value is not written, so a record without new fields keeps
//! the bytes that earlier programs read.

use crate::input::Input;

/// Appends a field. Callers append fields in the order of their tags.
///
/// # Panics
/// If `value` has more than 65,535 bytes.
pub fn put_field(out: &mut Vec<u8>, tag: u8, value: &[u8]) {
    out.push(tag);
    out.extend(u16::try_from(value.len()).expect("fields are bounded").to_le_bytes());
    out.extend(value);
}

/// Consumes the next field if it has `tag`, and returns its value.
///
/// Callers take the known tags in order, and must refuse a record that has bytes left. Such a
/// record has a truncated field, or a tag that is unknown or out of order.
pub fn take_field<'a>(rest: &mut Input<'a>, tag: u8) -> Option<&'a [u8]> {
    let mut field = Input(rest.0.strip_prefix(&[tag])?);
    let length = field.u16()?;
    let value = field.take(usize::from(length))?;
    rest.0 = field.0;
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_fields_are_skipped_and_unknown_ones_remain() {
        let mut tail = Vec::new();
        put_field(&mut tail, 2, b"two");
        put_field(&mut tail, 9, b"");
        assert_eq!(tail, b"\x02\x03\x00two\x09\x00\x00");
        let mut rest = Input(&tail);
        assert_eq!(take_field(&mut rest, 1), None);
        assert_eq!(take_field(&mut rest, 2), Some(&b"two"[..]));
        assert_eq!(take_field(&mut rest, 3), None);
        assert_eq!(rest.0, b"\x09\x00\x00");
    }

    #[test]
    fn a_truncated_field_remains() {
        let mut rest = Input(b"\x02\x03\x00tw");
        assert_eq!(take_field(&mut rest, 2), None);
        assert_eq!(rest.0.len(), 5);
    }
}
