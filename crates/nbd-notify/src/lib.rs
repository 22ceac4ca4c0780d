//! Reports the problems of a cluster by webhook and mail.
//!
//! A [`Tracker`] watches health, and decides when a [`Problem`] has begun or ended. The [`Journal`]
//! keeps these changes, and how far each receiver knows them. It derives each [`Message`] from
//! that, so there is no queue. Only a [`Destination`] does I/O.

mod destination;
mod journal;
mod message;
mod problem;
mod send_error;
#[cfg(test)]
mod tests;
mod told;
mod tracker;

pub use self::destination::{Destination, FindProxy, InvalidReceiver};
pub use self::journal::Journal;
pub use self::message::Message;
pub use self::problem::{Problem, ProblemId};
pub use self::send_error::SendError;
pub use self::tracker::{Changes, Tracker};
