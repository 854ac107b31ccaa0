//! The messages of the API. `generate` in this folder makes the other files from the `.proto`
//! files.

#![allow(
    dead_code,
    clippy::enum_variant_names,
    missing_docs,
    unnameable_types,
    unreachable_pub,
    reason = "the code is generated"
)]

pub mod etcdserverpb {
    include!("etcdserverpb.rs");
}
pub mod v3electionpb {
    include!("v3electionpb.rs");
}
pub mod v3lockpb {
    include!("v3lockpb.rs");
}
pub mod health {
    include!("grpc.health.v1.rs");
}
