use std::collections::HashMap;
use std::fs;

use tempfile::TempDir;

use super::*;

struct World {
    directory: TempDir,
    env: HashMap<&'static str, String>,
    flags: ApiFlags,
}

impl World {
    fn new(config: &str) -> Self {
        let directory = TempDir::new().unwrap();
        let own = directory.path().join("cinderblock");
        fs::create_dir(&own).unwrap();
        fs::write(own.join("nbdctl.toml"), config).unwrap();
        let home = directory.path().display().to_string();
        Self { directory, env: [("XDG_CONFIG_HOME", home)].into(), flags: ApiFlags::default() }
    }

    fn settings(&self) -> Settings {
        self.try_settings().unwrap()
    }

    fn try_settings(&self) -> Result<Settings, Failure> {
        Settings::resolve(&self.flags, &|name| self.env.get(name).cloned())
    }

    #[track_caller]
    fn is_refused(&self, words: &[&str]) -> String {
        let failure = self.try_settings().unwrap_err();
        let lines: Vec<String> = failure.lines().collect();
        let text = lines.join("\n");
        assert_eq!(failure.code(), 64, "{text}");
        for word in words {
            assert!(text.contains(word), "{word:?} is not in {text}");
        }
        text
    }

    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    }
}

fn header(settings: &Settings) -> Option<String> {
    settings.token.as_ref().map(Token::header)
}

#[test]
fn the_default_server_is_local() {
    let no_file = |name: &str| (name == MACHINE_FILE_ENV).then(|| "/nonexistent".to_owned());
    let settings = Settings::resolve(&ApiFlags::default(), &no_file).unwrap();
    assert_eq!(settings.server.to_string(), "http://127.0.0.1:8090");
    assert_eq!((settings.token, settings.format), (None, Format::Table));
}

#[test]
fn precedence_is_flags_then_environment_then_file() {
    let mut world = World::new("server = 'http://file:1'\ntoken = 'of-file'\noutput = 'json'\n");
    let settings = world.settings();
    assert_eq!(settings.server.to_string(), "http://file:1");
    assert_eq!(header(&settings).as_deref(), Some("Bearer of-file"));
    assert_eq!(settings.format, Format::Json);
    world.env.insert("NBDCTL_SERVER", "http://env:2".to_owned());
    world.env.insert("NBDCTL_TOKEN", "of-env".to_owned());
    let settings = world.settings();
    assert_eq!(settings.server.to_string(), "http://env:2");
    assert_eq!(header(&settings).as_deref(), Some("Bearer of-env"));
    world.flags.server = Some("http://flag:3".parse().unwrap());
    world.flags.token_file = Some(world.file("t", "of-flag\nand more\n"));
    world.flags.output = Some(Format::Table);
    let settings = world.settings();
    assert_eq!(settings.server.to_string(), "http://flag:3");
    assert_eq!(header(&settings).as_deref(), Some("Bearer of-flag"));
    assert_eq!(settings.format, Format::Table);
}

#[test]
fn the_token_of_the_file_goes_to_the_server_of_the_file_only() {
    let mut world = World::new("server = 'http://mine:1'\ntoken = 'secret'\n");
    world.flags.server = Some("http://other:1".parse().unwrap());
    let settings = world.settings();
    assert_eq!(settings.token, None);
    assert!(settings.token_withheld);
    world.flags.server = Some("http://mine:1/".parse().unwrap());
    assert!(world.settings().token.is_some());
    // If the file names no server, any server gets its token.
    let mut world = World::new("token = 'secret'\n");
    world.flags.server = Some("http://other:1".parse().unwrap());
    assert!(world.settings().token.is_some());
}

#[test]
fn a_token_file_is_found_beside_the_file_that_names_it() {
    let world = World::new("token_file = '../t'\n");
    world.file("t", "abc\n");
    assert_eq!(header(&world.settings()).as_deref(), Some("Bearer abc"));
}

#[test]
fn files_may_have_a_byte_order_mark_and_crlf() {
    let world = World::new("\u{feff}token_file = '../t'\r\noutput = 'json'\r\n");
    world.file("t", "\u{feff}abc\r\n");
    let settings = world.settings();
    assert_eq!(header(&settings).as_deref(), Some("Bearer abc"));
    assert_eq!(settings.format, Format::Json);
}

#[test]
fn mistakes_in_the_file_are_named_and_no_token_is_shown() {
    World::new("sever = 'http://x'").is_refused(&["nbdctl.toml, line 1", "`sever`", "`server`"]);
    World::new("\noutput = 'yaml'").is_refused(&["nbdctl.toml, line 2", "`yaml`"]);
    World::new("server = 'ftp://x'").is_refused(&["nbdctl.toml", "not a valid server"]);
    World::new("token = 'a'\ntoken_file = 'b'").is_refused(&["both token and token_file"]);
    World::new("token_file = 'gone'").is_refused(&["gone", "No such file"]);
    for broken in
        ["token = 's3cret", "token = 's3 cret'", "token = ['s3cret']", "token = 's3\u{e4}'"]
    {
        let text = World::new(broken).is_refused(&["nbdctl.toml"]);
        assert!(!text.contains("s3"), "{text}");
    }
    assert!(!format!("{:?}", World::new("token = 's3cret'").settings()).contains("s3cret"));
    let mut world = World::new("");
    world.flags.config = Some(world.directory.path().join("gone.toml"));
    world.is_refused(&["gone.toml", "No such file"]);
    let mut world = World::new("");
    world.flags.token_file = Some(world.file("t", "\n"));
    world.is_refused(&["has no token"]);
    world.env.insert("NBDCTL_SERVER", "ftp://x".to_owned());
    world.is_refused(&["NBDCTL_SERVER", "http://HOST:PORT"]);
}

#[test]
fn the_tls_directory_comes_from_flag_variable_or_file() {
    let mut world = World::new("tls = 'alice'");
    assert_eq!(world.settings().tls, Some(world.directory.path().join("cinderblock/alice")));
    world.env.insert("NBDCTL_TLS", "bob".to_owned());
    assert_eq!(world.settings().tls, Some("bob".into()));
    world.flags.tls = Some("carol".into());
    assert_eq!(world.settings().tls, Some("carol".into()));
}

#[test]
fn the_token_for_an_https_server_is_not_sent_over_http() {
    let mut world = World::new("server = 'mine:1'\ntls = 'alice'\ntoken = 'secret'\n");
    assert_eq!(world.settings().server.to_string(), "https://mine:1");
    for (server, has_token) in [("https://mine:1", true), ("http://mine:1", false)] {
        world.flags.server = Some(server.parse().unwrap());
        assert_eq!(world.settings().token.is_some(), has_token, "{server}");
    }
}

#[test]
fn each_server_of_a_list_gets_the_token() {
    let mut world = World::new("server = ['a:1', 'b:1']\nnbd = ['a', 'b']\ntoken = 'secret'\n");
    assert_eq!(world.settings().server.to_string(), "http://a:1,http://b:1");
    assert_eq!(world.settings().nbd.as_deref(), Some("a,b"));
    for (server, has_token) in [("b:1", true), ("b:1,a:1", true), ("a:1,c:1", false)] {
        world.flags.server = Some(server.parse().unwrap());
        assert_eq!(world.settings().token.is_some(), has_token, "{server}");
    }
    World::new("server = []").is_refused(&["not a valid server"]);
    World::new("nbd = 10809").is_refused(&["line 1", "an address in quotes"]);
}

#[test]
fn the_file_of_the_machine_counts_only_without_one_of_the_user() {
    let mut world = World::new("output = 'json'");
    let machine = world.file("machine.toml", "server = 'a:1'\ntls = 'root'");
    world.env.insert(MACHINE_FILE_ENV, machine.display().to_string());
    assert_eq!(world.settings().tls, None);
    fs::remove_file(world.settings().config).unwrap();
    assert_eq!(world.settings().server.to_string(), "https://a:1");
    assert_eq!(world.settings().tls, Some(world.directory.path().join("root")));
}

#[test]
fn learnt_addresses_replace_only_those_of_the_file() {
    let mut world = World::new("server = ['b:1', 'gone:1']\nnbd = 'b:2'\ntls = '..'\ntoken = 't'");
    let list = |port: u16| vec![format!("a:{port}"), format!("b:{port}")];
    Addresses { api: list(1), nbd: list(2) }.save(world.directory.path()).unwrap();
    let settings = world.settings();
    assert_eq!(settings.server.to_string(), "https://b:1,https://a:1");
    assert_eq!((settings.nbd.as_deref(), settings.is_nbd_learnt), (Some("b:2,a:2"), true));

    world.env.insert(SERVER_ENV, "a:1".to_owned());
    assert_eq!(world.settings().server.to_string(), "https://a:1");
    assert!(world.settings().token.is_some());

    let mut other = World::new("server = 'other:1'\ntoken = 't'");
    other.env.insert(TLS_ENV, world.directory.path().display().to_string());
    assert_eq!(other.settings().server.to_string(), "https://other:1");
}
