//! The options of a mount. [`TABLE`] defines each of them once.
//!
//! The command's flags and help, `-o`, the fstab helper, upgrades, the arguments of a background
//! mount and the CSI driver all follow from that table. Flags and `-o` lists are collected in a
//! [`Given`], which yields the [`Settings`].

mod definition;
mod given;
mod list;
mod table;
mod values;

pub use self::definition::{Change, Definition, Group, Kind};
pub use self::given::{Given, Scope, Settings, direct_path};
pub use self::list::{Item, split};
pub use self::table::{TABLE, definitions};
