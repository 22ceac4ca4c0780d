//! Reports the problems of a cluster by webhook and mail.
