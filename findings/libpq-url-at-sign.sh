#!/usr/bin/env bash
# libpq reads an @ in the query of a URL as the end of the user name, if the URL has neither a user nor a path.
#
# The manual says that connection URLs generally follow RFC 3986, in which the authority ends at the first ?, and a query may contain @.
# It also asks to percent-encode symbols with a special meaning, so this may be intended. Holdfast refuses a ? in a user name.
#
# Ordinary input: postgresql://%2Fintended?application_name=app@%2Fother, with socket folders as hosts, so that nothing uses the network.
# Expected: a connection to /intended. Seen with libpq 15: a connection to /other.
#
# Needs pg_isready (apt-get install postgresql-client). Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
pg_isready --version
said=$(pg_isready -d 'postgresql://%2Fintended?application_name=app@%2Fother' || true)
printf '%s\n' "$said"
[[ $said == /other:* ]]
