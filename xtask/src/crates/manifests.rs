//! Renames the packages in the manifests of the copy.

use anyhow::{Context, Result};
use toml::{Table, Value, toml};

use super::documents::with_published_libraries;
use super::{ChangedFiles, Crate, PROGRAMS, Publication, read};
use crate::cargo;

pub(super) fn rewrite_all(publication: &Publication) -> Result<ChangedFiles> {
    let mut root: Table = read("Cargo.toml")?.parse()?;
    // The other profiles name packages, and are only for our own tests.
    let mut profiles = root.remove("profile").context("there are no profiles")?;
    let release = profiles
        .as_table_mut()
        .and_then(|all| all.remove("release"));
    let release = release.context("there is no release profile")?;
    rewrite_workspace(publication, table(&mut root, "workspace"));

    let mut changed = ChangedFiles::from([("Cargo.toml".to_owned(), root.to_string())]);
    for package in &publication.crates {
        let file = format!("{}/Cargo.toml", package.folder);
        let mut manifest: Table = read(&file)?.parse()?;
        rewrite_package(publication, package, &mut manifest);

        // `cargo install` takes the profile from the package, and must build what we have tested.
        if PROGRAMS.contains(&package.name.as_str()) {
            table(&mut manifest, "profile").insert("release".into(), release.clone());
        }
        changed.insert(file, manifest.to_string());
    }
    Ok(changed)
}

fn rewrite_workspace(publication: &Publication, workspace: &mut Table) {
    let folders = publication
        .crates
        .iter()
        .map(|package| package.folder.as_str());
    workspace.insert("members".into(), folders.collect::<Vec<_>>().into());

    let defaults = table(workspace, "package");
    defaults.insert("publish".into(), true.into());
    defaults.insert("repository".into(), publication.url.as_str().into());

    // The key of a dependency stays, because features and code refer to it.
    for (name, dependency) in table(workspace, "dependencies") {
        if let Some(dependency) = dependency.as_table_mut()
            && publication.has(name)
        {
            dependency.insert("package".into(), publication.name_of(name).into());
        }
    }
}

fn rewrite_package(publication: &Publication, package: &Crate, manifest: &mut Table) {
    let name = package.name.as_str();
    let published_name = publication.name_of(name);
    table(manifest, "package").extend(toml! {
        name = published_name
        repository.workspace = true
        exclude = ["/tests", "/spec"]
    });

    if let Some(Value::String(description)) = table(manifest, "package").get_mut("description") {
        *description = with_published_libraries(publication, description);
    }

    // Cargo would name these targets after the package.
    let source = cargo::workspace_root().join(&package.folder).join("src");
    if source.join("lib.rs").exists() {
        table(manifest, "lib").insert("name".into(), name.replace('-', "_").into());
    }
    if source.join("main.rs").exists() && !manifest.contains_key("bin") {
        manifest.extend(toml! {
            [[bin]]
            name = name
            path = "src/main.rs"
        });
    }

    // The tests need tools that are not published.
    manifest.remove("test");
    remove_test_tools(manifest);
    if let Some(Value::Table(targets)) = manifest.get_mut("target") {
        for (_, target) in targets {
            if let Value::Table(target) = target {
                remove_test_tools(target);
            }
        }
    }
}

/// Keeps only the development dependencies that a registry can have, for the examples.
fn remove_test_tools(section: &mut Table) {
    if let Some(Value::Table(dependencies)) = section.get_mut("dev-dependencies") {
        dependencies
            .retain(|name, source| !name.starts_with("xtask") && source.get("path").is_none());
    }
}

/// Returns the table with this key, after creating it if necessary.
fn table<'a>(parent: &'a mut Table, key: &str) -> &'a mut Table {
    let value = parent.entry(key).or_insert(Value::Table(Table::new()));
    value
        .as_table_mut()
        .expect("cargo has accepted this manifest")
}
