//! `redrive completions` and `redrive man`, which generate shell completions and manual pages from the command line
//! definition.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use clap_mangen::Man;

use super::definition::{CompletionsArgs, ManArgs, definition};
use crate::failure::{Failure, Status};
use crate::output::console::Console;
use crate::output::destination::check_outside_logs;

/// Prints the completions of a shell.
///
/// # Errors
/// [`Failure::Output`].
pub(crate) fn completions(args: &CompletionsArgs, console: &mut Console) -> Result<Status, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut definition(), "redrive", &mut script);
    let written = console.out.write_all(&script);
    console.finish(written, Status::Fine)
}

/// Prints one page, or writes all of them.
///
/// # Errors
/// [`Failure::Usage`] for a command that does not exist, [`Failure::Output`].
pub(crate) fn man(args: &ManArgs, console: &mut Console) -> Result<Status, Failure> {
    let pages = pages();
    if let Some(dir) = &args.out {
        write_pages(dir, &pages)?;
        return Ok(Status::Fine);
    }

    let name = match &args.command {
        Some(command) => format!("redrive-{command}"),
        None => "redrive".to_owned(),
    };
    let Some((_, page)) = pages.iter().find(|(page, _)| *page == name) else {
        return Err(Failure::Usage(format!(
            "unknown command {:?}; redrive --help lists the commands",
            args.command.as_deref().unwrap_or_default()
        )));
    };
    let mut text = Vec::new();
    let written = render(page, &mut text).and_then(|()| console.out.write_all(&text));
    console.finish(written, Status::Fine)
}

fn write_pages(dir: &Path, pages: &[(String, clap::Command)]) -> Result<(), Failure> {
    fs::create_dir_all(check_outside_logs(dir, &[])?).map_err(|e| Failure::writing(dir, e))?;
    for (name, page) in pages {
        let path = dir.join(format!("{name}.1"));
        let mut text = Vec::new();
        render(page, &mut text)
            .and_then(|()| fs::write(&path, text))
            .map_err(|e| Failure::writing(&path, e))?;
    }
    Ok(())
}

fn render(page: &clap::Command, text: &mut Vec<u8>) -> io::Result<()> {
    Man::new(page.clone()).source(concat!("redrive ", env!("CARGO_PKG_VERSION"))).render(text)
}

/// Returns each page's name and command.
fn pages() -> Vec<(String, clap::Command)> {
    let mut root = definition().disable_help_subcommand(true);
    // Propagates the global options to the subcommands.
    root.build();
    let mut pages = vec![("redrive".to_owned(), root.clone())];
    pages.extend(root.get_subcommands().map(|command| {
        let name = format!("redrive-{}", command.get_name());
        let page = command.clone().display_name(name.clone());
        (name, page)
    }));
    pages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_page_that_names_its_options() {
        let pages = pages();
        let names: Vec<_> = pages.iter().map(|(name, _)| name.as_str()).collect();
        for name in ["redrive", "redrive-replay", "redrive-list", "redrive-describe", "redrive-dump"] {
            assert!(names.contains(&name), "{names:?}");
        }
        let mut text = Vec::new();
        let (_, list) = pages.iter().find(|(name, _)| name == "redrive-list").unwrap();
        render(list, &mut text).unwrap();
        let text = String::from_utf8(text).unwrap();
        for option in ["older\\-than", "topic\\-partition", "color", "quiet"] {
            assert!(text.contains(option), "{option}");
        }
        assert!(text.contains("redrive\\-list") && text.contains("redrive 0."));
    }
}
