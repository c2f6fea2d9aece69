//! The `Debug` output of public handles.
//!
//! A handle shares state with other tasks, such as the calls in a lock's line or the nodes of a
//! cache. A derived `Debug` would write all of that to a log.

/// Implements `Debug` for a handle, with only the given fields.
macro_rules! debug_fields {
    ($name:ident $(<$($param:ident),+>)?, |$this:ident| { $($field:ident: $value:expr),+ }) => {
        impl $(<$($param),+>)? std::fmt::Debug for $name $(<$($param),+>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let $this = self;
                f.debug_struct(stringify!($name))
                    $(.field(stringify!($field), &$value))+
                    .finish_non_exhaustive()
            }
        }
    };
}
pub(crate) use debug_fields;
