//! Runs one test function on every lock and election recipe.

use futures_util::future::LocalBoxFuture;
use tests::recipe::LockKind;
use tokio::runtime::Builder;

/// Defines a module per recipe, with a test for each listed function of a [`LockKind`].
///
/// The functions are grouped by the [`Builder`] of their runtime. The selector always gets a
/// module, without the `guarded` tests.
macro_rules! shared_tests {
    (recipes: [$($module:ident: $kind:ident)*] all: $all:tt guarded: $guarded:tt) => {
        $(mod $module {
            super::shared_tests!($kind $all);
            super::shared_tests!($kind $guarded);
        })*
        mod selector {
            super::shared_tests!(Selector $all);
        }
    };
    ($kind:ident { $($builder:ident [$($test:ident)*])* }) => {$($(
        #[test]
        fn $test() {
            let (builder, kind) = (tokio::runtime::Builder::$builder(), super::LockKind::$kind);
            $crate::locks::shared::run(builder, kind, |kind| Box::pin(super::$test(kind)));
        }
    )*)*};
}
pub(super) use shared_tests;

/// Runs a shared test. Unlike `#[tokio::test]`, this is compiled once rather than for each test.
pub(super) fn run(
    mut builder: Builder,
    kind: LockKind,
    test: fn(LockKind) -> LocalBoxFuture<'static, ()>,
) {
    builder.enable_all().build().unwrap().block_on(test(kind));
}
