//! An empty library, through which the feature `etcd` of `mesh-tests` enables that of this package. The tests are in
//! `main.rs`.

use node as _;
