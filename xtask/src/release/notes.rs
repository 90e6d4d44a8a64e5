//! Writes the release notes: this version's part of the changelog, compatibility and installation commands.

use anyhow::Context;

use super::files::VERSION;

/// The oldest release from which a cluster can upgrade to this one without downtime.
const OLDEST_UPGRADABLE: &str = "0.1.0";
/// The oldest release of the native client that works with this one.
const OLDEST_CLIENT: &str = "0.1.0";

/// Returns the release notes. Links point to the repository `homepage`, and commands use the image `image`.
pub(super) fn write(changelog: &str, homepage: Option<&str>, image: Option<&str>) -> anyhow::Result<String> {
    // A pre-release, such as 0.1.0-dev, shares the section of its release.
    let release = VERSION.split('-').next().unwrap_or(VERSION);
    let mut sections = changelog.split("\n## ").skip(1).filter_map(|section| section.split_once('\n'));
    let (_, changes) = sections
        .find(|(title, _)| title.split(' ').next() == Some(release))
        .with_context(|| format!("CHANGELOG.md has no section for {release}; add one"))?;
    let mut changes = changes.trim().to_owned();
    if let Some(homepage) = homepage {
        changes = changes.replace("](docs/", &format!("]({homepage}/blob/v{VERSION}/docs/"));
    }
    let (load, image) = match image {
        Some(image) => (String::new(), image),
        None => (format!("docker load < {}\n", super::image::archive_name()), "gramme"),
    };
    Ok(format!(
        "# Gramme {VERSION}

## Install

Each of these starts a local cluster of three nodes, which serves Redis clients on port 6379:

```sh
uvx --from gramme-node=={VERSION} gramme dev
```

```sh
{load}docker run --rm -p 127.0.0.1:6379:6379 {image}:{VERSION} dev
```

```sh
cargo install --locked gramme-node@{VERSION} && gramme dev
```

The package is named `gramme-node`. The packages named `gramme` on PyPI and crates.io are unrelated projects.
To verify downloaded files, run `sha256sum --check --ignore-missing SHA256SUMS`.

## Compatibility

- Oldest version that can be upgraded to this one: {OLDEST_UPGRADABLE}
- Oldest native client that works with this version: {OLDEST_CLIENT}

## Changes

{changes}
"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_have_only_this_version_and_absolute_links() {
        let release = VERSION.split('-').next().unwrap();
        let changelog = format!(
            "# Changelog\n\n## {release} (today)\n\n### Data\n\n- [New](docs/a.md)\n\n## 0.0.1\n\n- Old\n"
        );
        let notes = write(&changelog, Some("https://example.com/g"), Some("example.com/g")).unwrap();
        assert!(notes.ends_with(&format!("- [New](https://example.com/g/blob/v{VERSION}/docs/a.md)\n")));
        assert!(notes.contains(&format!("example.com/g:{VERSION} dev")) && !notes.contains("docker load"));
        assert!(write("# Changelog\n\n## 0.0.1\n\n- Old\n", None, None).is_err());
        assert!(write(include_str!("../../../CHANGELOG.md"), None, None).is_ok());
    }
}
