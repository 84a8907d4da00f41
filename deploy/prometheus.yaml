# A Prometheus configuration for a secure cluster. Copy the cluster's ca.crt and
# prometheus-rules.yaml to its directory. Write a password to quipu.password there, and run:
#   quipu user create prometheus --new-password-file quipu.password
#   quipu acl allow prometheus --describe --cluster
rule_files: [prometheus-rules.yaml]
scrape_configs:
  - job_name: quipu
    scheme: https
    tls_config:
      ca_file: ca.crt
      # Service discovery in Kubernetes yields IP addresses, which the certificate does not contain.
      # Set this to the name of the Helm release there.
      # server_name: logs
    basic_auth:
      username: prometheus
      password_file: quipu.password
    static_configs:
      - targets: [broker-1.example.com:9094, broker-2.example.com:9094, broker-3.example.com:9094]
