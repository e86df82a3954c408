//! Passes h2's reports of malformed requests to [`malformed`], at any level of the log.

use mesh_io::http::http2::malformed;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber, span};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Wraps the filter of the log, which still decides whether these events are written.
pub(super) struct WithH2Events<F>(pub(super) F);

impl<S: Subscriber, F: Layer<S>> Layer<S> for WithH2Events<F> {
    fn register_callsite(&self, callsite: &'static Metadata<'static>) -> Interest {
        if malformed::is_needed(callsite) {
            Interest::always()
        } else {
            self.0.register_callsite(callsite)
        }
    }

    /// Other debug events stay disabled, because each callsite caches its interest.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        let hint = self.0.max_level_hint()?;
        Some(hint.max(LevelFilter::DEBUG))
    }

    fn enabled(&self, callsite: &Metadata<'_>, context: Context<'_, S>) -> bool {
        malformed::is_needed(callsite) || self.0.enabled(callsite, context)
    }

    fn event_enabled(&self, event: &Event<'_>, context: Context<'_, S>) -> bool {
        if !malformed::is_needed(event.metadata()) {
            return true;
        }
        malformed::record(event);
        self.0.enabled(event.metadata(), context)
    }

    fn on_new_span(&self, span: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        self.0.on_new_span(span, id, context);
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, context: Context<'_, S>) {
        self.0.on_record(id, values, context);
    }

    fn on_enter(&self, id: &span::Id, context: Context<'_, S>) {
        self.0.on_enter(id, context);
    }

    fn on_exit(&self, id: &span::Id, context: Context<'_, S>) {
        self.0.on_exit(id, context);
    }

    fn on_close(&self, id: span::Id, context: Context<'_, S>) {
        self.0.on_close(id, context);
    }
}
