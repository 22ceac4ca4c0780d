//! Whole deployments under load: chaos, containers, upgrades and the procedures of the manual.

mod long {
    mod chaos;
    mod compose;
    mod deploy;
    mod growth;
    mod operations;
    mod upgrade;
}
mod manual;
