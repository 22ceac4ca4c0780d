use super::*;

const COLLECTOR: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4317");

fn read(variables: &[(&str, &str)]) -> Settings {
    Settings::read(|name| {
        variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
    })
}

fn endpoint(variables: &[(&str, &str)]) -> Option<String> {
    let settings = read(variables);
    settings.check().unwrap();
    settings.endpoint
}

fn attribute(settings: &Settings, key: &'static str) -> Option<String> {
    let service = Service { name: "nbd-lb", instance: "lb-1", version: "1.2.3" };
    settings.resource(service).get(&key.into()).map(|value| value.to_string())
}

#[test]
fn without_an_endpoint_there_are_no_traces() {
    assert_eq!(endpoint(&[]), None);
    assert_eq!(endpoint(&[("OTEL_EXPORTER_OTLP_ENDPOINT", ""), ("JAEGER_AGENT_HOST", " ")]), None);
    assert_eq!(endpoint(&[COLLECTOR, ("OTEL_SDK_DISABLED", "True")]), None);
    assert_eq!(endpoint(&[COLLECTOR, ("OTEL_TRACES_EXPORTER", "none")]), None);
    assert!(endpoint(&[COLLECTOR, ("OTEL_TRACES_EXPORTER", "zipkin,otlp")]).is_some());
}

#[test]
fn the_most_specific_endpoint_variable_wins() {
    let host = ("JAEGER_AGENT_HOST", "jaeger");
    assert_eq!(endpoint(&[host]).unwrap(), "http://jaeger:4317");
    assert_eq!(read(&[host]).ratio(), RATIO_DEFAULT);
    assert_eq!(endpoint(&[("JAEGER_AGENT_HOST", "::1")]).unwrap(), "http://[::1]:4317");
    assert_eq!(endpoint(&[host, COLLECTOR]).unwrap(), "http://collector:4317");
    let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://traces:1");
    assert_eq!(endpoint(&[traces, COLLECTOR]).unwrap(), "http://traces:1");
}

#[test]
fn endpoints_have_all_forms_that_are_specified() {
    let of = |value| endpoint(&[("OTEL_EXPORTER_OTLP_ENDPOINT", value)]).unwrap();
    assert_eq!(of("https://collector:4317"), "https://collector:4317");
    assert_eq!(of("HTTP://collector:4317/"), "http://collector:4317");
    assert_eq!(of("http://collector:4318/v1/traces"), "http://collector:4318");
    assert_eq!(of("collector:4317"), "https://collector:4317");
    let plain = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317"),
        ("OTEL_EXPORTER_OTLP_INSECURE", "true"),
    ];
    assert_eq!(endpoint(&plain).unwrap(), "http://collector:4317");
}

#[test]
fn the_sampler_is_what_the_standard_says() {
    let ratio = |sampler, argument| {
        let argument = ("OTEL_TRACES_SAMPLER_ARG", argument);
        let settings = read(&[COLLECTOR, ("OTEL_TRACES_SAMPLER", sampler), argument]);
        (settings.ratio(), settings.check().is_ok())
    };
    assert_eq!(ratio("always_on", ""), (1.0, true));
    assert_eq!(ratio("parentbased_always_on", "0.5"), (1.0, true));
    assert_eq!(ratio("always_off", "endpoint=x"), (0.0, true), "the argument is of no use");
    assert_eq!(ratio("ParentBased_TraceIdRatio", "0.25"), (0.25, true));
    assert_eq!(ratio("", "1"), (1.0, true));
    assert_eq!(ratio("traceidratio", ""), (RATIO_DEFAULT, true));
    for (sampler, argument) in
        [("often", ""), ("parentbased_parentbased_always_on", ""), ("", "2"), ("", "-1"), ("", "x")]
    {
        assert_eq!(ratio(sampler, argument), (RATIO_DEFAULT, false), "{sampler} {argument}");
    }
}

#[test]
fn invalid_variables_are_reported_and_use_defaults() {
    for (name, value) in [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "ftp://collector"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a b"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", ":::"),
        ("OTEL_EXPORTER_OTLP_INSECURE", "maybe"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "zip"),
        ("OTEL_RESOURCE_ATTRIBUTES", "a=b,c"),
        ("OTEL_RESOURCE_ATTRIBUTES", "a=%zz"),
        ("OTEL_SDK_DISABLED", "yes"),
        ("OTEL_TRACES_EXPORTER", "zipkin"),
    ] {
        let settings = read(&[(name, value), COLLECTOR, ("JAEGER_AGENT_HOST", "jaeger")]);
        let text = settings.check().unwrap_err().to_string();
        assert!(text.starts_with(&format!("{name} is {value:?}: expected ")), "{text}");
        assert!(settings.endpoint().is_some(), "{name}={value} leaves the others in force");
        assert_eq!((settings.ratio(), settings.timeout), (RATIO_DEFAULT, TIMEOUT_DEFAULT));
        assert!(settings.attributes.is_empty());
    }
    let secret = read(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "https://me:secret@collector:1")]);
    let text = secret.check().unwrap_err().to_string();
    assert!(text.contains("\"...@collector:1\"") && !text.contains("secret"), "{text}");
}

#[test]
fn variables_without_effect_are_named() {
    let limits = [("OTEL_SPAN_EVENT_COUNT_LIMIT", "5"), ("OTEL_PROPAGATORS", "tracecontext,b3")];
    assert_eq!(read(&limits).ignored, [""; 0], "there are no traces");
    let settings = read(&[COLLECTOR, limits[0], limits[1]]);
    settings.check().unwrap();
    assert_eq!(settings.ignored, ["OTEL_SPAN_EVENT_COUNT_LIMIT", "OTEL_PROPAGATORS"]);
    let common = ("OTEL_PROPAGATORS", "tracecontext, baggage");
    assert_eq!(read(&[COLLECTOR, common]).ignored, [""; 0]);
}

#[test]
fn the_exporter_has_settings_of_its_own() {
    let settings = read(&[
        COLLECTOR,
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "250"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/ca.pem"),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", "/key.pem"),
        ("OTEL_EXPORTER_OTLP_TRACES_CLIENT_CERTIFICATE", "/own.pem"),
    ]);
    settings.check().unwrap();
    assert_eq!(settings.timeout, Duration::from_millis(250));
    let client = Some(("/key.pem".into(), "/own.pem".into()));
    assert_eq!(settings.tls, TlsFiles { certificate: Some("/ca.pem".into()), client });
}

#[test]
fn the_resource_identifies_the_service() {
    let attributes = "deployment.environment.name=test, host.name=here,service.name=a%20b%2C";
    let given = ("OTEL_RESOURCE_ATTRIBUTES", attributes);
    let settings = read(&[COLLECTOR, given]);
    assert_eq!(attribute(&settings, "service.instance.id").as_deref(), Some("lb-1"));
    assert_eq!(attribute(&settings, "service.version").as_deref(), Some("1.2.3"));
    assert_eq!(attribute(&settings, "deployment.environment.name").as_deref(), Some("test"));
    assert_eq!(attribute(&settings, "host.name").as_deref(), Some("here"));
    assert_eq!(attribute(&settings, "service.name").as_deref(), Some("a b,"));
    assert_eq!(attribute(&read(&[COLLECTOR]), "service.name").as_deref(), Some("nbd-lb"));
    let named = read(&[COLLECTOR, given, ("OTEL_SERVICE_NAME", "storage")]);
    assert_eq!(attribute(&named, "service.name").as_deref(), Some("storage"));
}
