//! The sample types for the compatibility table. Most are edits of the first type in their group.

use serde::{Deserialize, Serialize};

macro_rules! with_derives {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        $item
    )*};
}

with_derives! {
    pub(super) struct Point { pub x: u8, pub y: u8 }
    pub(super) struct Swapped { pub y: u8, pub x: u8 }
    pub(super) struct OnlyX { pub x: u8 }
    pub(super) struct WithZ<Z> { pub x: u8, pub y: u8, pub z: Z }
    pub(super) struct DefaultZ { #[serde(default)] pub z: u8, pub x: u8, pub y: u8 }
    pub(super) struct Renamed { pub x: u8, pub height: Option<u8> }
    pub(super) struct Aliased { pub x: u8, #[serde(alias = "y")] pub height: u8 }
    pub(super) struct SkipsY { pub x: u8, #[serde(skip)] pub y: u8 }
    pub(super) struct Tags {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub value: Vec<u8>,
    }
    pub(super) struct Replaced { pub x: u8, #[serde(default)] pub z: u8 }
    #[serde(tag = "type")]
    pub(super) struct Tagged { pub x: u8 }
    pub(super) struct Sparse {
        pub x: u8,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub y: Option<u8>,
    }

    pub(super) enum Bank { Deposit(u8), Withdraw(u8), Close }
    pub(super) enum Charging { Charge(u8), Close, Deposit(u8), Withdraw(u8) }
    pub(super) enum Paying { Deposit(u8), Pay(u8), Close(Option<u8>) }
    pub(super) enum Aliases { #[serde(alias = "Withdraw")] Pay(u8), #[serde(alias = "Close")] End }
    pub(super) enum Lenient { Deposit(u8), #[serde(other)] Other }

    pub(super) struct Newtype(pub u8);
    pub(super) struct Field<T> { pub value: T }
    pub(super) struct Flat<T> { pub id: u8, #[serde(flatten)] pub rest: T }

    #[serde(tag = "type")]
    pub(super) enum Internal<T> { Empty, Full(T) }
    #[serde(tag = "type")]
    pub(super) enum LenientInternal { #[serde(other)] Other }
    #[serde(tag = "type", content = "content")]
    pub(super) enum Adjacent<T> { Empty, Full(T) }
    #[serde(untagged)]
    pub(super) enum Untagged<A, B> { First(A), Second(B) }
}
