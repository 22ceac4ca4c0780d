//! Reading from sockets that have a timeout.

use std::io::{ErrorKind, Read, Result};

/// Like [`Read::read`], but retries when a signal interrupts the read.
///
/// The kernel does not restart an interrupted read on a socket with a timeout (signal(7)). The read
/// fails with [`ErrorKind::Interrupted`] although the server did nothing wrong. Each retry restarts
/// the timeout.
///
/// # Errors
/// Any error of `read` except [`ErrorKind::Interrupted`].
pub fn read_some(source: &mut impl Read, buffer: &mut [u8]) -> Result<usize> {
    loop {
        match source.read(buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that is interrupted twice, and then returns one byte.
    struct Interrupted(u32);

    impl Read for Interrupted {
        fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
            self.0 += 1;
            if self.0 <= 2 {
                return Err(ErrorKind::Interrupted.into());
            }
            buffer[0] = 7;
            Ok(1)
        }
    }

    #[test]
    fn interrupted_reads_are_retried() {
        let mut buffer = [0; 4];
        assert_eq!(read_some(&mut Interrupted(0), &mut buffer).unwrap(), 1);
        assert_eq!(buffer, [7, 0, 0, 0]);
    }
}
