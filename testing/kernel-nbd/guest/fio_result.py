"""Prints the main figures of the JSON report of fio on standard input."""

import json
import sys

report = sys.stdin.read()
# Warnings may precede the report.
job = json.loads(report[report.index("{") :])["jobs"][0]
figures = job["read"] if job["read"]["total_ios"] else job["write"]
print(
    f"@@RESULT {job['jobname']} iops={figures['iops']:.0f} MB/s={figures['bw_bytes'] / 1e6:.1f}",
    f"lat_us={figures['lat_ns']['mean'] / 1e3:.0f}",
    f"p99_us={figures['clat_ns']['percentile']['99.000000'] / 1e3:.0f}",
)
