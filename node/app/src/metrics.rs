//! Shows the metrics of a node in a registry of the embedding program.

use std::collections::HashMap;

use mesh_link::program::Error;
use prometheus::Registry;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

/// Keeps the metrics of a node in the program's registry until it is dropped.
#[derive(Debug)]
pub(crate) struct ExportedMetrics {
    collector: NodeCollector,
    program: Registry,
}

impl ExportedMetrics {
    pub(crate) fn register(own: &Registry, program: Registry) -> Result<Self, Error> {
        let help = "The metrics of a node".to_owned();
        let identity = Desc::new("mesh".to_owned(), help, Vec::new(), HashMap::new());
        let collector = NodeCollector {
            own: own.clone(),
            identity: identity.map_err(Error::new)?,
        };
        program.register(Box::new(collector.clone())).map_err(|_| {
            Error::new("Parts::registry has the metrics of another node: shut that down, or use another registry")
        })?;
        Ok(Self { collector, program })
    }
}

impl Drop for ExportedMetrics {
    fn drop(&mut self) {
        // Fails only if the collector is not registered.
        let _ = self.program.unregister(Box::new(self.collector.clone()));
    }
}

/// All metrics of a node as one collector, so that they enter and leave a registry together.
#[derive(Debug, Clone)]
struct NodeCollector {
    own: Registry,
    /// Equal for all nodes, so that a registry refuses a second one, whose series would be duplicates.
    identity: Desc,
}

impl Collector for NodeCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.identity]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.own.gather()
    }
}
