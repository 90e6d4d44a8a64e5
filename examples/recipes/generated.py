"""Usage: generated.py URL. Needs the client from `openapi-python-client generate --url URL/openapi.yaml --meta none`."""
import sys

from gramme_client import Client
from gramme_client.api.objects import append_to_group, delete_value, get_value, put_value, query_range
from gramme_client.types import File

client = Client(sys.argv[1], headers={"Accept": "application/json"})

# Two writes without a context become siblings. A write with the context of a read replaces both.
for thing in [b"pen", b"ink"]:
    put_value.sync("carts", "ann", client=client, body=File(thing))
read = get_value.sync("carts", "ann", client=client)
merged = ",".join(sorted(sibling.value for sibling in read.siblings))
put_value.sync("carts", "ann", client=client, body=File(merged.encode()), x_gramme_context=read.context)
print(get_value.sync("carts", "ann", client=client).payload.read().decode())
delete_value.sync("carts", "ann", client=client)
print(get_value.sync("carts", "ann", client=client).error)

for order in [b"first", b"second"]:
    append_to_group.sync("orders", client=client, prefix="ann/", body=File(order))
newest = query_range.sync("orders", client=client, prefix="ann/", reverse=True, limit=1)
older = query_range.sync("orders", client=client, prefix="ann/", reverse=True, after=newest.next_)
print(*[item.value for item in newest.items + older.items])
