import os

import boto3
from botocore.config import Config

ENDPOINT = f"http://{os.environ['ORDINARY_HTTP']}"

sqs = boto3.client(
    "sqs",
    endpoint_url=ENDPOINT,
    region_name="us-east-1",
    aws_access_key_id="dummy",
    aws_secret_access_key="dummy",
    config=Config(proxies={}, read_timeout=600, retries={"mode": "standard"}),
)


def sdk(run):
    return sqs.send_message(QueueUrl=f"{ENDPOINT}/orders", MessageBody=run.key)["MessageId"]
