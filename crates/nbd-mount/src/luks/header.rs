//! A checked copy of a volume's LUKS2 header.
//!
//! No key protects the header's settings. The cluster could name a cipher that encrypts nothing,
//! even between a check and an `open`. So both use one copy in memory. New slots are made there
//! too, because the cluster could otherwise get a slot for a data key that it has chosen.

use std::io;
use std::path::Path;

use serde_json::Value;

use super::cryptsetup::{self, CIPHER, MemoryFile, PERMITS};
use super::permits::Permit;
use crate::Error;
use crate::disk::{Block, Disk, output};
use crate::keys::Key;
use crate::limits::{BLOCK_BYTES, DERIVATION_KIB, HEADER_BYTES, HEADER_PART_BYTES};

pub(super) struct Header {
    pub(super) copy: MemoryFile,
    /// The slots that hold the data key.
    pub(super) slots: Vec<Slot>,
    /// Mounts that wait for their turn thus hold no copy.
    pub(super) _permit: Permit<'static>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) number: u8,
    /// Whether trying a key needs more memory than for the slots that this crate makes.
    pub(super) is_costly: bool,
}

impl Header {
    pub(super) fn read(disk: &Disk) -> Result<Self, Error> {
        let permit = PERMITS.acquire();
        let mut part = vec![0; HEADER_PART_BYTES];
        let mut copy = MemoryFile::new(&[])?;
        for offset in (0..HEADER_BYTES).step_by(HEADER_PART_BYTES) {
            disk.read_into(offset, &mut part)?;
            copy.append(&part)?;
        }
        disk.drop_cache()?;
        // A header has two versions of its settings. Only `cryptsetup` knows which one it will use.
        let mut dump = cryptsetup::command("luksDump");
        let json = match output(dump.arg("--dump-json-metadata").arg(&copy.path)) {
            Err(Error::Program { code: Some(1), .. }) => {
                return Err(bad("it is damaged, or is no LUKS2 header of 2 MiB"));
            }
            json => json?,
        };
        let settings = serde_json::from_slice(&json).map_err(|_| bad("its JSON is invalid"))?;
        Ok(Self { copy, slots: check(&settings)?, _permit: permit })
    }

    pub(super) fn opens(&self, disk: &Disk, key: &Key, slot: u8) -> Result<bool, Error> {
        let mut open = cryptsetup::command("open");
        cryptsetup::try_key(disk, open.arg("--test-passphrase").arg(&self.copy.path), key, slot)
    }

    /// Lets `change` work on the copy, and stores the result.
    pub(super) fn update(
        &self,
        disk: &Disk,
        change: impl FnOnce(&Path) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // A key that was just added by hand must stay.
        self.for_each_difference(disk, |_, _| {
            Err(Error::file(&disk.path)(io::Error::other("its LUKS2 header has just changed")))
        })?;
        change(&self.copy.path)?;
        self.for_each_difference(disk, |offset, block| disk.write(offset, block))
    }

    /// Goes backwards. A new slot is thus stored before the settings name it, and one version of
    /// the settings is complete before the other one changes.
    fn for_each_difference(
        &self,
        disk: &Disk,
        visit: impl Fn(u64, &Block) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut block, mut differences) = ([0; BLOCK_BYTES], Vec::new());
        // The kernel reads ahead only in this direction.
        for offset in (0..HEADER_BYTES).step_by(BLOCK_BYTES) {
            self.copy.read_into(offset, &mut block)?;
            if block != disk.read(offset)? {
                differences.push(offset);
            }
        }
        for offset in differences.into_iter().rev() {
            self.copy.read_into(offset, &mut block)?;
            visit(offset, &block)?;
        }
        disk.drop_cache()
    }
}

/// The names are those of the LUKS2 on-disk format.
pub(super) fn check(settings: &Value) -> Result<Vec<Slot>, Error> {
    let all = |name: &'static str| settings[name].as_object().into_iter().flatten();
    let segment = &settings["segments"]["0"];
    if all("segments").count() != 1 || !settings["config"]["requirements"].is_null() {
        return Err(bad("it has several segments, or a re-encryption is running"));
    }
    if segment["type"] != "crypt" || segment["encryption"] != CIPHER {
        return Err(bad("the data's cipher is not aes-xts-plain64"));
    }
    if number(&segment["offset"]) != Some(HEADER_BYTES)
        || segment["size"] != "dynamic"
        || !segment["integrity"].is_null()
    {
        return Err(bad("the data does not fill the volume after its first 2 MiB"));
    }
    // `cryptsetup` prefers such a token to the given key, so each key would seem to fit.
    if all("tokens").any(|(_, token)| token["type"] == "luks2-keyring") {
        return Err(bad("it takes a key from the kernel's keyring"));
    }
    let lists =
        |list: &Value, name: &str| list.as_array().into_iter().flatten().any(|it| it == name);
    let mut slots = Vec::new();
    for (name, slot) in all("keyslots") {
        if slot["type"] != "luks2" || slot["area"]["encryption"] != CIPHER {
            return Err(bad("a slot's cipher is not aes-xts-plain64"));
        }
        if all("digests").any(|(_, it)| lists(&it["segments"], "0") && lists(&it["keyslots"], name))
        {
            let number = name.parse().map_err(|_| bad("a slot has no number"))?;
            let is_costly = slot["kdf"]["memory"].as_u64().is_some_and(|kib| kib > DERIVATION_KIB);
            slots.push(Slot { number, is_costly });
        }
    }
    Ok(slots)
}

/// LUKS2 writes numbers of 64 bits as strings.
fn number(value: &Value) -> Option<u64> {
    value.as_str()?.parse().ok()
}

fn bad(reason: &str) -> Error {
    Error::BadHeader(reason.to_owned())
}
