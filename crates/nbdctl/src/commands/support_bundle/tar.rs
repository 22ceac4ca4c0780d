//! Writes regular files in the format ustar. This is too little to justify a dependency.

const BLOCK_BYTES: usize = 512;

/// The size of the name field in a header.
pub(super) const NAME_BYTES_MAX: usize = 100;

/// An archive in memory.
pub(super) struct Archive {
    bytes: Vec<u8>,
    /// The modification time of all files, in seconds since 1970.
    modified: u32,
}

impl Archive {
    pub(super) const fn new(modified: u32) -> Self {
        Self { bytes: Vec::new(), modified }
    }

    /// Adds a file below 8 GiB whose name has at most [`NAME_BYTES_MAX`] ASCII characters.
    pub(super) fn add(&mut self, name: &str, content: &[u8]) {
        const CHECKSUM_AT: usize = 148;
        debug_assert!(name.len() <= NAME_BYTES_MAX, "{name}");
        let (size, modified) = (content.len(), self.modified);
        // The fields are name, mode, user, group, size, time, checksum, type, link and format. The
        // checksum counts its own field as spaces.
        let header = format!(
            "{name:\0<100}0000600\0{0:07}\0{0:07}\0{size:011o}\0{modified:011o}\0{1:8}0{1:\0<100}\
             ustar\0{0:02}",
            0, ""
        );
        let checksum: u32 = header.bytes().map(u32::from).sum();
        let at = self.bytes.len() + CHECKSUM_AT;
        self.append(header.as_bytes());
        self.bytes[at..at + 7].copy_from_slice(format!("{checksum:06o}\0").as_bytes());
        self.append(content);
    }

    /// Ends the archive with two empty blocks.
    pub(super) fn finish(mut self) -> Vec<u8> {
        self.append(&[0; 2 * BLOCK_BYTES]);
        self.bytes
    }

    fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.bytes.resize(self.bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    }
}
