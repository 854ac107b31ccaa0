//! `user add --certificate`: the directory that a new user needs to connect.

use std::path::Path;

use raft_kv_client::access::ADMIN;
use raft_kv_command_line::quoting::{quote_option, quote_path};

use super::authority::Ca;
use super::staged_files::StagedFiles;
use super::{CERTIFICATE_DAYS_DEFAULT, create, parse_user_name, pem_files};
use crate::commands::access::read_access;
use crate::context::Context;
use crate::endpoints;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;

/// Calls `add_user`, and creates the directory of that user in `dir`, which has the CA. The
/// directory is prepared first, so that a missing CA adds no user.
pub(crate) async fn add_with_certificate(
    context: &mut Context,
    dir: &Path,
    name: &str,
    add_user: impl AsyncFnOnce(&mut Context) -> Outcome,
) -> Outcome {
    parse_user_name(name)
        .map_err(|reason| Failure::usage(format!("invalid name for a certificate: {reason}")))?;
    let user_dir = dir.join(name);
    if user_dir.exists() {
        let message = format!("{} already exists", user_dir.display());
        return Err(Failure::usage(message).hint(format!(
            "if `raft-cli user list` lacks {name}, add the user without --certificate"
        )));
    }
    let ca = Ca::open(dir)?;
    check_ca_of_cluster(context, &ca, dir)?;

    let mut files = StagedFiles::default();
    create::client(&ca, dir, name, CERTIFICATE_DAYS_DEFAULT, &mut files)?;
    if endpoints::read(&dir.join(ADMIN))?.is_none() {
        let in_use = endpoints::format(&context.global.endpoints);
        files.write(&user_dir, endpoints::FILE, &in_use)?;
    }

    let (_, access) = read_access(context).await?;
    let dir_option = quote_option("--dir", dir);
    let create_later = format!("`raft-cli certs client {name} {dir_option}`");
    if access.is_user_name_taken(name) {
        let message = format!("user {name} already exists");
        return Err(Failure::new(Exit::Rejected, message)
            .hint(format!("{create_later} creates only its certificate")));
    }

    add_user(context)
        .await
        .map_err(|failure| match failure.exit {
            Exit::Unknown => failure.hint(format!("if the user exists now, run {create_later}")),
            _ => failure,
        })?;
    files.commit()?;
    context.output.flush()?;

    let user_dir = quote_path(&user_dir);
    print_note(format_args!(
        "copy {user_dir} to the client's machine, and pass it with --tls-dir"
    ));
    if !access.auth_enabled {
        print_note("this certificate has full access until you run `raft-cli access close`");
    }
    Ok(())
}

/// Fails unless the cluster that this command talks to uses `ca`.
fn check_ca_of_cluster(context: &Context, ca: &Ca, dir: &Path) -> Outcome {
    let Some(tls_dir) = &context.global.tls_dir else {
        let admin = quote_path(&dir.join(ADMIN));
        return Err(Failure::usage("--certificate needs a cluster with TLS")
            .hint(format!("add --tls-dir {admin}")));
    };

    let trusted = pem_files::read(&tls_dir.join("ca.crt"))?;
    if !trusted.iter().any(|known| ca.trusted.contains(known)) {
        let message = format!(
            "{} and {} belong to different clusters",
            dir.display(),
            tls_dir.display()
        );
        return Err(Failure::usage(message).hint("name the directory of this cluster with --dir"));
    }
    Ok(())
}
