//! Asks the cluster whether a volume has any data. The kernel's driver has no block status.

use std::error::Error;

use nbd_attach::{DialError, Target};
use nbd_client::{Address, Connection, Options};
use nbd_proto::ExportName;
use nbd_tls::Tls;

/// Whether the whole volume is a hole. `server` must be that of the device, so that the answer
/// concerns the same cluster.
pub(crate) async fn is_blank(target: &Target, server: &str) -> Result<bool, DialError> {
    ask(target, server).await.map_err(|error| {
        DialError::Unavailable(format!("cannot ask {server} whether the volume has data: {error}"))
    })
}

async fn ask(target: &Target, server: &str) -> Result<bool, Box<dyn Error>> {
    let tls = target.tls.as_deref().map(Tls::open_client).transpose()?;
    let export = ExportName::from_bytes(format!("{}@ro", target.volume).as_bytes())?;
    let options = Options { tls, ..Options::default() };
    let connection = Connection::open(&Address::Tcp(server.to_owned()), &export, &options).await?;
    let mut offset = 0;
    while offset < connection.size() {
        for extent in connection.block_status(offset, connection.size() - offset).await? {
            if !(extent.hole && extent.zero) {
                return Ok(false);
            }
            offset += extent.len;
        }
    }
    Ok(true)
}
