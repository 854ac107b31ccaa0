//! The suite "auth": commands with TLS, and requests of users among few and many roles.

use super::{Scale, shell};
use crate::wide::scenario::{Command, Nodes, Scenario};

/// The number of roles that one client adds at the start, and again at the end.
const FEW_ROLES: u32 = 10;

pub(super) fn scenario(scale: Scale) -> Scenario {
    // The first role may use these keys.
    let options = "-prefix roles/0/0/ -keys 100 -value-size 1";
    let mut auth = Scenario::new("auth", Nodes::ThreeWithTls, options);
    shell::add_basic_commands(&mut auth);
    auth.prepare("-op fill");
    auth.prepare("-op enable-auth");

    add_roles(&mut auth, 0, FEW_ROLES, 1);
    auth.prepare("-op deny -user one");
    auth.prepare("-op deny -user many");
    add_requests(&mut auth, FEW_ROLES);

    let more = scale.count(280);
    add_roles(&mut auth, FEW_ROLES, more, 16);
    add_roles(&mut auth, FEW_ROLES + more, FEW_ROLES, 1);
    add_requests(&mut auth, 2 * FEW_ROLES + more);

    let get = "--user one:password get --prefix roles/0/0/ --limit 1";
    auth.row(
        "etcdctl get with a password",
        Command::etcdctl(get, "roles/0/0/"),
    );
    auth
}

fn add_roles(auth: &mut Scenario, first: u32, count: u32, clients: u32) {
    auth.needed_row(
        format!(
            "change of a user or role, from {first} to {} roles",
            first + count
        ),
        format!("-op add-roles -user root -first {first} -count {count} -clients {clients}"),
    );
}

fn add_requests(auth: &mut Scenario, roles: u32) {
    for (name, options) in [
        ("put with one role", "-op put -user one -clients 32"),
        ("get with one role", "-op get -user one -clients 32"),
        ("put with many roles", "-op put -user many -clients 32"),
        ("get with many roles", "-op get -user many -clients 32"),
        ("role get", "-op get-role -user root"),
        ("user list", "-op list-users -user root"),
        ("login, 1 client", "-op login -user one"),
        ("login, 8 clients", "-op login -user one -clients 8"),
    ] {
        auth.row(
            format!("{name}, among {roles} roles"),
            format!("{options} -count {roles}"),
        );
    }
}
