"""On each of three hosts, with its own id: python member.py a"""

import sys

from copycat import blocking

me = sys.argv[1]
with blocking.open(f"~/shop-{me}", id=me, members="a=h1:5001,b=h2:5001,c=h3:5001", tls=f"{me}.pem") as cc:
    cc.run_periodic("report", lambda: print("report", flush=True), every=2, coalesce=True)
