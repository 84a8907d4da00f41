# Makes the Grafana of compose.yaml load quipu.json.
apiVersion: 1
providers:
  - name: quipu
    type: file
    options: {path: /etc/grafana/dashboards}
