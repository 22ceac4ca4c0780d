//! The static files of the console, which are part of the program.

/// A static file.
#[derive(Debug, Clone, Copy)]
pub struct Asset {
    /// The path of the file's URL.
    pub path: &'static str,
    /// The value of the header `Content-Type`.
    pub media_type: &'static str,
    /// The content.
    pub text: &'static str,
}

/// The style sheet, the script and the icon.
pub const ALL: [Asset; 3] = [
    Asset {
        path: "/console/assets/console.css",
        media_type: "text/css; charset=utf-8",
        text: include_str!("../assets/console.css"),
    },
    Asset {
        path: "/console/assets/console.js",
        media_type: "text/javascript; charset=utf-8",
        text: include_str!("../assets/console.js"),
    },
    Asset {
        path: "/console/assets/icon.svg",
        media_type: "image/svg+xml",
        text: include_str!("../assets/icon.svg"),
    },
];

/// A hash of all files (FNV-1a). Pages add it to the URLs, so that a browser's cache never supplies
/// the files of another release.
pub(crate) const VERSION: u32 = {
    let (mut hash, mut file) = (0x811c_9dc5_u32, 0);
    while file < ALL.len() {
        let mut rest = ALL[file].text.as_bytes();
        while let [byte, tail @ ..] = rest {
            hash = (hash ^ *byte as u32).wrapping_mul(0x0100_0193);
            rest = tail;
        }
        file += 1;
    }
    hash
};
