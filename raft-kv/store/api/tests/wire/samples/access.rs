//! Access control.

use raft_kv_api::access::TokenHash;
use raft_kv_api::*;

use super::{Sample, Value, command, reply, respond};

fn access_document() -> Access {
    let grant = |permissions, keys| KeyGrant { permissions, keys };
    let web = User {
        grants: vec![grant(Permissions::ReadWrite, KeyRange::Prefix("/a".into()))],
        roles: ["r".to_owned()].into(),
        tokens: vec![AccessToken {
            hash: TokenHash::from_hex(&"5a".repeat(32)).expect("64 digits"),
            created_seconds: 300,
            expires_seconds: Some(301),
            password_salt: None,
        }],
        data_percent: Some(20),
    };
    let role = Role {
        grants: vec![grant(Permissions::Read, KeyRange::Key("k".into()))],
        data_percent: None,
    };
    Access {
        auth_enabled: true,
        users: [("web".to_owned(), web)].into(),
        roles: [("r".to_owned(), role)].into(),
        removed: ["old".to_owned()].into(),
    }
}

pub(super) fn access() -> Vec<Sample> {
    vec![
        (
            "set access",
            Value::Command(command(Operation::SetAccess(SetAccess::new(
                300,
                &access_document(),
            )))),
            "01010005ac0202026d650108ac0246010103776562010201022f61010172015a5a5a5a5a5a5a5a5a5a \
                5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5aac0201ad02000114010172010000016b000103 \
                6f6c64",
        ),
        (
            "ask for access",
            Value::Request(Request::App(KvRequest::Access)),
            "010201 04",
        ),
        (
            "access is set",
            reply(CommandReply::AccessSet(300)),
            "0100 636c75737465722d6964656e7469747901020304 0bac02",
        ),
    ]
}

pub(super) fn rejections() -> Vec<Sample> {
    let denied = |action| Denied {
        user: "web".into(),
        action,
    };
    let keys = || Box::new(KeyRange::Key("k".into()));
    let rejected = |rejection| reply(CommandReply::Rejected(rejection));
    vec![
        (
            "may not write",
            rejected(Rejection::Forbidden(denied(DeniedAction::Write(keys())))),
            "0100 636c75737465722d6964656e7469747901020304 0106037765620200016b",
        ),
        (
            "access was changed",
            rejected(Rejection::AccessChanged { version: 300 }),
            "0100 636c75737465722d6964656e7469747901020304 0107ac02",
        ),
        (
            "a user is missing",
            rejected(Rejection::UserForgotten("web".into())),
            "0100 636c75737465722d6964656e7469747901020304 010803776562",
        ),
        (
            "may not read",
            respond(Err(RequestError::App(KvError::Forbidden(denied(
                DeniedAction::Read(keys()),
            ))))),
            "0101 636c75737465722d6964656e7469747901020304 010c02 037765620100016b",
        ),
        (
            "too much data",
            respond(Err(RequestError::App(KvError::ShareUsed {
                user: "web".into(),
                bytes: 300,
            }))),
            "0101 636c75737465722d6964656e7469747901020304 010c04 03776562ac02",
        ),
    ]
}
