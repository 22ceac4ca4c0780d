//! Which argument the last word of a command line belongs to.

use clap::{Arg, Command};

/// The last word of a command line.
#[derive(Debug)]
pub(super) struct CursorWord<'a> {
    /// The name of the command that has the argument: `show`.
    pub(super) command: &'a str,
    /// The argument that the word belongs to.
    pub(super) arg: &'a Arg,
    /// The flag in the same word: `--volume=`.
    pub(super) flag: &'a str,
    /// The value so far.
    pub(super) value: &'a str,
    /// The global flags among the other words, each as `--flag=value`.
    pub(super) global: Vec<String>,
}

fn takes_value(arg: &Arg) -> bool {
    arg.get_action().takes_values()
}

fn by_long<'a>(command: &'a Command, long: &str) -> Option<&'a Arg> {
    let is_named = |arg: &&Arg| {
        arg.get_long() == Some(long)
            || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&long))
    };
    command.get_arguments().find(is_named).filter(|arg| takes_value(arg))
}

/// Finds the short flag that takes the next word as its value, such as `-o` in `-Jo json`.
fn by_letters<'a>(command: &'a Command, letters: &str) -> Option<&'a Arg> {
    let named = |letter| command.get_arguments().find(|arg| arg.get_short() == Some(letter));
    let mut flags = letters.char_indices().map(|(at, letter)| (at + letter.len_utf8(), letter));
    let (end, flag) = flags
        .find_map(|(end, letter)| Some((end, named(letter).filter(|arg| takes_value(arg))?)))?;
    (end == letters.len()).then_some(flag)
}

/// Finds the argument that the last of `words` belongs to. Returns `None` for a command, a flag or
/// a surplus word. `words` starts with the program name, and `command` must be built.
pub(super) fn typed<'a>(command: &'a Command, words: &'a [String]) -> Option<CursorWord<'a>> {
    let (last, before) = words.split_last()?;
    let (mut command, mut position, mut flag, mut only_values) = (command, 0, None::<&Arg>, false);
    let mut global = Vec::new();
    for word in before.iter().skip(1) {
        if let Some(arg) = flag.take() {
            let long = arg.get_long().filter(|_| arg.is_global_set());
            global.extend(long.map(|long| format!("--{long}={word}")));
        } else if only_values {
            position += 1;
        } else if word == "--" {
            only_values = true;
        } else if let Some(long) = word.strip_prefix("--") {
            match long.split_once('=') {
                None => flag = by_long(command, long),
                Some((long, _)) if by_long(command, long).is_some_and(Arg::is_global_set) => {
                    global.push(word.clone());
                }
                Some(_) => {}
            }
        } else if let Some(letters) = word.strip_prefix('-').filter(|letters| !letters.is_empty()) {
            flag = by_letters(command, letters);
        } else if let Some(nested) = command.find_subcommand(word).filter(|_| position == 0) {
            command = nested;
        } else {
            position += 1;
        }
    }
    let name = command.get_name();
    if let Some(arg) = flag {
        return Some(CursorWord { command: name, arg, flag: "", value: last, global });
    }
    if last.starts_with('-') && !only_values {
        let (long, value) = last.strip_prefix("--")?.split_once('=')?;
        let flag = &last[..last.len() - value.len()];
        return Some(CursorWord {
            command: name,
            arg: by_long(command, long)?,
            flag,
            value,
            global,
        });
    }
    let mut positionals: Vec<&Arg> = command.get_positionals().collect();
    positionals.sort_by_key(|arg| arg.get_index());
    let takes_many = |arg: &&&Arg| arg.get_num_args().is_some_and(|count| count.max_values() > 1);
    let arg = *positionals.get(position).or_else(|| positionals.last().filter(takes_many))?;
    Some(CursorWord { command: name, arg, flag: "", value: last, global })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_word_belongs_to_an_argument() {
        let mut command = crate::command();
        command.build();
        for (line, expected) in [
            ("nbdctl volume show v", Some(("name", "", "v"))),
            ("nbdctl volume inspect ", Some(("name", "", ""))),
            ("nbdctl -o json volume show --no-headers v", Some(("name", "", "v"))),
            ("nbdctl volume -Jo json show v", Some(("name", "", "v"))),
            ("nbdctl volume -ojson show v", Some(("name", "", "v"))),
            ("nbdctl volume rm a b --yes c", Some(("names", "", "c"))),
            ("nbdctl volume show -- -v", Some(("name", "", "-v"))),
            ("nbdctl shard replace 0 2 n", Some(("node", "", "n"))),
            ("nbdctl session list --volume v", Some(("volume", "", "v"))),
            ("nbdctl session list --volume=v", Some(("volume", "--volume=", "v"))),
            ("nbdctl volume grow vol1 5", Some(("size", "", "5"))),
            ("nbdctl volume show vol1 v", None),
            ("nbdctl volume sh", None),
            ("nbdctl volume show --vol", None),
            ("nbdctl volume show -", None),
            ("nbdctl nonsense v", None),
            ("nbdctl ", None),
            ("nbdctl", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let found = typed(&command, &words);
            let found = found.map(|typed| (typed.arg.get_id().as_str(), typed.flag, typed.value));
            assert_eq!(found, expected, "{line}");
        }
    }

    #[test]
    fn flags_of_the_control_api_are_kept() {
        let mut command = crate::command();
        command.build();
        let line = "nbdctl --server http://a:1 volume --token-file=t show --config c v";
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let expected = ["--server=http://a:1", "--token-file=t", "--config=c"];
        assert_eq!(typed(&command, &words).unwrap().global, expected);
    }
}
