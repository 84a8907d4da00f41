"""Runs the queries of a Grafana dashboard: panels.py DASHBOARD PROMETHEUS_ADDRESS.

Each query of a panel must return a number. The queries of annotations must be valid.
"""

import json
import math
import pathlib
import sys
import urllib.parse
import urllib.request


def values(address, expression):
    query = urllib.parse.urlencode({"query": expression.replace("$__rate_interval", "1m")})
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{address}/api/v1/query?{query}", timeout=30) as response:
        return [float(series["value"][1]) for series in json.load(response)["data"]["result"]]


def main(path, address):
    dashboard = json.loads(pathlib.Path(path).read_text())
    for annotation in dashboard["annotations"]["list"]:
        values(address, annotation["expr"])
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    empty = [it for it in expressions if not any(map(math.isfinite, values(address, it)))]
    for expression in empty:
        print(f"no data: {expression}")
    return 1 if empty or not expressions else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
