//! The flags that the volume drivers share with `nbdctl`.

use std::env;
use std::path::PathBuf;

use nbd_ca::Addresses;

use crate::token::TokenSource;
use crate::{Client, Error, Server, Token};

pub const SERVER_ENV: &str = "NBDCTL_SERVER";

pub const TOKEN_ENV: &str = "NBDCTL_TOKEN";

pub const TLS_ENV: &str = "NBDCTL_TLS";

/// How a driver reaches the control API.
#[derive(Debug, Clone, clap::Args)]
#[group(skip)] // The group would have the name of the type, as do those of other crates.
pub struct Flags {
    /// The address of the control API, as `http://HOST:PORT` or `https://HOST:PORT`. Separate
    /// several with commas. Default: those that a TLS directory from `nbdctl join` knows, else
    /// `http://127.0.0.1:8090`.
    #[arg(long, env = SERVER_ENV, value_name = "URL")]
    server: Option<Server>,

    /// A file whose first line is the token. Changes need no restart. Default: the token in
    /// NBDCTL_TOKEN.
    #[arg(long, env = "NBDCTL_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,

    /// A TLS directory from `nbdctl ca issue`. NBD connections then always use TLS, and a server
    /// without a scheme means HTTPS. Changes need no restart.
    #[arg(long, env = TLS_ENV, value_name = "DIR")]
    pub tls: Option<PathBuf>,
}

impl Flags {
    /// Creates a client that reads the token file and the TLS directory for each request. The
    /// server need not run yet.
    ///
    /// # Errors
    /// The token or the TLS directory is unusable now.
    pub fn client(&self) -> Result<Client, Error> {
        let token = match (&self.token_file, env::var_os(TOKEN_ENV)) {
            (Some(path), _) => {
                Token::read(path)?;
                Some(TokenSource::File(path.clone()))
            }
            (None, Some(text)) if !text.is_empty() => {
                Some(TokenSource::Fixed(Token::new(&text.to_string_lossy(), TOKEN_ENV)?))
            }
            (None, _) => None,
        };
        let learnt = || Server::with_tls_at(&Addresses::load(self.tls.as_deref()?)?.api);
        let server = self.server.clone().or_else(learnt).unwrap_or_else(Server::default_address);
        let server = server.with_default_scheme(self.tls.is_some());
        Ok(Client::open(server, token, self.tls.as_deref())?.following_tls())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use nbd_testkit::{ScriptedReply, ScriptedServer};

    use super::*;

    #[test]
    fn each_request_has_the_current_token_of_the_file() {
        let server = ScriptedServer::start(vec![ScriptedReply::new(200, ""); 2]);
        let file = tempfile::NamedTempFile::new().unwrap();
        let token_file = Some(file.path().to_owned());
        let flags = Flags { server: Some(server.url.parse().unwrap()), token_file, tls: None };
        assert!(matches!(flags.client(), Err(Error::Token(_))), "the file is empty");

        fs::write(&file, "first").unwrap();
        let client = flags.client().unwrap();
        for token in ["first", "second"] {
            fs::write(&file, token).unwrap();
            client.get(&crate::Url::new("/volumes")).unwrap();
            assert!(server.requests()[0].contains(&format!("Bearer {token}\r\n")));
        }
    }
}
