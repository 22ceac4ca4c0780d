/// What a crash does to writes that were not yet durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashStyle {
    /// All unsynced writes are lost.
    Clean,
    /// All unsynced writes survive, as if only the process died.
    Kept,
    /// Each 4,096-byte block independently keeps any prefix of its unsynced writes. Each directory
    /// change independently survives or is lost.
    Blocks,
    /// Like `Blocks`, but per 512-byte sector. This is the weakest guarantee that disks give.
    Sectors,
}
