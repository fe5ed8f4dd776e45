# As prometheus-adapter's own defaults (cmd/config-gen).
rules:
# These three are Caravel's own: the traffic of the built-in proxy. The latest rate counts if it is well above the average.
# An idle route has the latency 0.
- seriesQuery: 'caravel_ingress_requests_total{namespace!=""}'
  resources:
    overrides:
      namespace: {resource: namespace}
      service: {resource: service}
      ingress: {group: networking.k8s.io, resource: ingress}
      httproute: {group: gateway.networking.k8s.io, resource: httproute}
      grpcroute: {group: gateway.networking.k8s.io, resource: grpcroute}
  name: {as: requests-per-second}
  # Arrivals count while they exceed responses. They have no label `code`, so the counts drop them unless all five classes are selected.
  metricsQuery: >-
    (sum(irate(caravel_ingress_requests_received_total{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) > sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) + 5
    or sum(rate(caravel_ingress_requests_received_total{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) > sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>))
    + 0 * (count(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) > 4 * count(rate(caravel_ingress_requests_received_total{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>))
    or sum(irate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) > sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) + 5
    or sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>)
- seriesQuery: 'caravel_ingress_in_flight_seconds_total{namespace!=""}'
  resources:
    overrides:
      namespace: {resource: namespace}
      service: {resource: service}
      ingress: {group: networking.k8s.io, resource: ingress}
      httproute: {group: gateway.networking.k8s.io, resource: httproute}
      grpcroute: {group: gateway.networking.k8s.io, resource: grpcroute}
  name: {as: requests-in-flight}
  metricsQuery: 'sum(irate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>)'
- seriesQuery: 'caravel_ingress_request_seconds_total{namespace!=""}'
  resources:
    overrides:
      namespace: {resource: namespace}
      service: {resource: service}
      ingress: {group: networking.k8s.io, resource: ingress}
      httproute: {group: gateway.networking.k8s.io, resource: httproute}
      grpcroute: {group: gateway.networking.k8s.io, resource: grpcroute}
  name: {as: request-latency-seconds}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) / (sum(rate(caravel_ingress_requests_total{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) + 0.000001)'
- seriesQuery: '{__name__=~"^container_.*",container!="POD",namespace!="",pod!=""}'
  resources: {overrides: {namespace: {resource: namespace}, pod: {resource: pod}}}
  name: {matches: '^container_(.*)_seconds_total$'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>,container!="POD"}[<rate>])) by (<<.GroupBy>>)'
- seriesQuery: '{__name__=~"^container_.*",container!="POD",namespace!="",pod!=""}'
  seriesFilters: [{isNot: '^container_.*_seconds_total$'}]
  resources: {overrides: {namespace: {resource: namespace}, pod: {resource: pod}}}
  name: {matches: '^container_(.*)_total$'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>,container!="POD"}[<rate>])) by (<<.GroupBy>>)'
- seriesQuery: '{__name__=~"^container_.*",container!="POD",namespace!="",pod!=""}'
  seriesFilters: [{isNot: '^container_.*_total$'}]
  resources: {overrides: {namespace: {resource: namespace}, pod: {resource: pod}}}
  name: {matches: '^container_(.*)$'}
  metricsQuery: 'sum(<<.Series>>{<<.LabelMatchers>>,container!="POD"}) by (<<.GroupBy>>)'
- seriesQuery: '{namespace!="",__name__!~"^container_.*"}'
  seriesFilters: [{isNot: '.*_total$'}]
  resources: {template: '<<.Resource>>'}
  metricsQuery: 'sum(<<.Series>>{<<.LabelMatchers>>}) by (<<.GroupBy>>)'
- seriesQuery: '{namespace!="",__name__!~"^container_.*"}'
  seriesFilters: [{isNot: '.*_seconds_total'}]
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.*)_total$'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>)'
- seriesQuery: '{namespace!="",__name__!~"^container_.*"}'
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.*)_seconds_total$'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>)'
# The rest are Caravel's own, and follow the type that a page declares. A series without a type is judged by its name.
- seriesQuery: '{__type__="counter",namespace!=""}'
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.+?)(?:_total)?$', as: '${1}_per_second'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>)'
- seriesQuery: '{__type__=~"histogram|summary|",__name__=~".+_(total|count|sum|bucket)",namespace!=""}'
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.+?)(?:_total)?$', as: '${1}_per_second'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>)'
- seriesQuery: '{__type__="gauge",__name__=~".+_total",namespace!=""}'
  resources: {template: '<<.Resource>>'}
  metricsQuery: 'sum(<<.Series>>{<<.LabelMatchers>>}) by (<<.GroupBy>>)'
# A histogram without observations has the quantile 0, not NaN, so that an idle workload can scale in.
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.+)_bucket$', as: '${1}_p50'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) == 0 or histogram_quantile(0.5, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le, <<.GroupBy>>))'
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.+)_bucket$', as: '${1}_p90'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) == 0 or histogram_quantile(0.9, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le, <<.GroupBy>>))'
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.+)_bucket$', as: '${1}_p95'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) == 0 or histogram_quantile(0.95, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le, <<.GroupBy>>))'
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {template: '<<.Resource>>'}
  name: {matches: '^(.+)_bucket$', as: '${1}_p99'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (<<.GroupBy>>) == 0 or histogram_quantile(0.99, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le, <<.GroupBy>>))'

# prometheus-adapter has none of these by itself: one value, of the asking namespace's series.
externalRules:
- seriesQuery: '{namespace!="",__name__!~"^container_.*"}'
  seriesFilters: [{isNot: '.*_total$'}]
  resources: {overrides: {namespace: {resource: namespace}}}
  metricsQuery: 'sum(<<.Series>>{<<.LabelMatchers>>})'
- seriesQuery: '{namespace!="",__name__!~"^container_.*"}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.*)_total$'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>]))'
- seriesQuery: '{namespace!="",__name__!~"^container_.*"}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.*)_seconds_total$'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>]))'
- seriesQuery: '{__type__="counter",namespace!=""}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.+?)(?:_total)?$', as: '${1}_per_second'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>]))'
- seriesQuery: '{__type__=~"histogram|summary|",__name__=~".+_(total|count|sum|bucket)",namespace!=""}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.+?)(?:_total)?$', as: '${1}_per_second'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>]))'
- seriesQuery: '{__type__="gauge",__name__=~".+_total",namespace!=""}'
  resources: {overrides: {namespace: {resource: namespace}}}
  metricsQuery: 'sum(<<.Series>>{<<.LabelMatchers>>})'
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.+)_bucket$', as: '${1}_p50'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) == 0 or histogram_quantile(0.5, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le))'
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.+)_bucket$', as: '${1}_p90'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) == 0 or histogram_quantile(0.9, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le))'
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.+)_bucket$', as: '${1}_p95'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) == 0 or histogram_quantile(0.95, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le))'
- seriesQuery: '{__type__=~"histogram|",__name__=~".+_bucket",le!="",namespace!=""}'
  resources: {overrides: {namespace: {resource: namespace}}}
  name: {matches: '^(.+)_bucket$', as: '${1}_p99'}
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) == 0 or histogram_quantile(0.99, sum(rate(<<.Series>>{<<.LabelMatchers>>}[<rate>])) by (le))'
