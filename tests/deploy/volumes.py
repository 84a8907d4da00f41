"""Reads rendered manifests, and does with their Secrets what Kubernetes would do.

volumes.py serve MANIFESTS PORT         serves them to Helm's `lookup`
volumes.py mount MANIFESTS KIND DIR     writes the volume of a StatefulSet or a Pod to DIR, and
                                        prints the constant variables of its container
volumes.py read MANIFESTS NAME KEY      prints one value
volumes.py get MANIFESTS KIND/NAME KEY...   prints a field. In a list, a key is a name or an index
"""

import base64
import http.server
import json
import pathlib
import sys

import yaml


def find(manifests, kind, name=None):
    return next(it for it in manifests if it["kind"] == kind and name in (None, it["metadata"]["name"]))


def value(manifests, name, key):
    return base64.b64decode(find(manifests, "Secret", name)["data"][key]).decode()


def read(manifests, name, key):
    print(value(manifests, name, key), end="")


def get(manifests, resource, *keys):
    field = find(manifests, *resource.split("/"))
    for key in keys:
        if isinstance(field, list):
            field = field[int(key)] if key.isdigit() else next(it for it in field if it.get("name") == key)
        else:
            field = field[key]
    print(field if isinstance(field, str) else json.dumps(field))


def mount(manifests, kind, directory):
    owner = find(manifests, *kind.split("/"))
    pod = owner["spec"].get("template", owner)["spec"]
    if "volumes" not in pod:
        return
    container, volume = pod["containers"][0], pod["volumes"][0]
    secret, config_map = volume["projected"]["sources"]
    files = find(manifests, "ConfigMap", config_map["configMap"]["name"]).get("data", {})
    for item in secret["secret"]["items"]:
        assert item["path"] not in files
        files[item["path"]] = value(manifests, secret["secret"]["name"], item["key"])
    pathlib.Path(directory).mkdir()
    for name, text in files.items():
        path = pathlib.Path(directory, name)
        path.write_text(text)
        path.chmod(volume["projected"]["defaultMode"])
    mounted = next(it["mountPath"] for it in container["volumeMounts"] if it["name"] == volume["name"])
    for variable in container["env"]:
        if "value" in variable:
            print(f"{variable['name']}={variable['value'].replace(mounted, directory)}")


def serve(manifests, port):
    paths = {}
    for prefix, kinds in {"/api/v1": ["Secret", "ConfigMap", "Service"], "/apis/apps/v1": ["StatefulSet"]}.items():
        resources = [{"name": f"{it.lower()}s", "kind": it, "namespaced": True} for it in kinds]
        paths[prefix] = {"groupVersion": prefix.split("/", 2)[2], "resources": resources}
        for it in manifests:
            if it["kind"] in kinds:
                paths[f"{prefix}/namespaces/logs/{it['kind'].lower()}s/{it['metadata']['name']}"] = it

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            found = paths.get(self.path.partition("?")[0])
            self.send_response(200 if found else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(found or {}).encode())

    http.server.HTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()


if __name__ == "__main__":
    command = {"serve": serve, "mount": mount, "read": read, "get": get}[sys.argv[1]]
    command(list(filter(None, yaml.safe_load_all(pathlib.Path(sys.argv[2]).read_text()))), *sys.argv[3:])
