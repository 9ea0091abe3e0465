import os

import requests
from requests.adapters import HTTPAdapter, Retry

session = requests.Session()
# No proxy and no .netrc.
session.trust_env = False
session.mount("http://", HTTPAdapter(max_retries=Retry(total=3, allowed_methods=None)))


def requests_with_retry(run):
    url = f"http://{os.environ['ORDINARY_HTTP']}/charges"
    return session.post(url, json={"MessageBody": run.key}, timeout=600).json()["MessageId"]
