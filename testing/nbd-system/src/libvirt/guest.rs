//! A guest that consists of a boot sector. It writes a counter to its disk, and stops at an error.

use anyhow::Result;
use nbd_testkit::NbdClient;

const CODE: [&[u8]; 11] = [
    &[0xb0, 0x20],                   // mov al, 0x20
    &[0xe6, 0x40, 0xe6, 0x40],       // out 0x40, al, twice: the timer ticks every 7 ms
    &[0x66, 0xff, 0x06, 0x00, 0x7d], // inc dword [0x7d00]
    &[0xb8, 0x01, 0x03],             // mov ax, 0x301: write one sector
    &[0xbb, 0x00, 0x7c],             // mov bx, 0x7c00: from this address
    &[0xb9, 0x02, 0x00],             // mov cx, 2: to the second sector
    &[0xba, 0x80, 0x00],             // mov dx, 0x80: of the first disk
    &[0xcd, 0x13],                   // int 0x13
    &[0x72, 0xfe],                   // jc to itself
    &[0xfb, 0xf4],                   // sti, hlt: wait for the timer
    &[0xeb, 0xe7],                   // jmp to the inc
];

const COUNTER_OFFSET: u64 = 512 + 0x100;

/// Writes the boot sector, and disconnects.
pub fn install(mut disk: NbdClient) -> Result<()> {
    disk.write(0, &CODE.concat())?;
    disk.write(510, &[0x55, 0xaa])?;
    disk.disconnect()?;
    Ok(())
}

/// The number of the guest's writes since it has booted.
pub fn counter(disk: &mut NbdClient) -> Result<u32> {
    Ok(u32::from_le_bytes(disk.read(COUNTER_OFFSET, 4)?.as_slice().try_into()?))
}
