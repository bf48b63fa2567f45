#!/usr/bin/env bash
# MobilityDB 1.3.0 prints floats with at most 15 decimal places, so a dump and its restore change small values.
#
# pg_dump writes rows with COPY, and sets extra_float_digits = 3 to get exact floats. The temporal, set, span and box types
# ignore that setting. A tgeompoint with the same coordinate is exact, because it is printed as WKB.
#
# Ordinary input: the value 0.00012345678901234567, copied out and in again.
# Expected: each value equals its copy. Seen: tfloat=f floatset=f floatspan=f stbox=f tgeompoint=t
#
# Needs Debian (x86-64), and takes the packages from its release forky. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
chmod 755 "$dir"
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p lists/partial archives/partial data
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Created-By: Packages' | grep '/debian/*$' | sed -n 1p)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror forky main" >sources.list
apt=(apt-get -qq -o Dir::Etc::SourceList="$dir/sources.list" -o Dir::Etc::SourceParts=/dev/null -o Dir::Cache="$dir" -o Dir::State::Lists="$dir/lists"
  -o Dir::State::Status=/dev/null -o APT::Sandbox::User= -o APT::Install-Recommends=false -o Acquire::Check-Valid-Until=false)
"${apt[@]}" update
needed=$("${apt[@]}" -s install postgresql-18 'postgresql-18-mobilitydb=1.3.0-*' patchelf | awk '$1 == "Inst" && $2 ~ /^(z?lib|postgresql-18|proj-data|patchelf)/ && $2 !~ /llvm|perl|jit/ { print $2 }')
"${apt[@]}" download $needed
for package in *.deb; do dpkg-deb -x "$package" .; done

# The programs need the C library of their own release.
bin=$dir/usr/lib/postgresql/18/bin libs=$dir/usr/lib/x86_64-linux-gnu
for program in initdb postgres; do
  "$libs/ld-linux-x86-64.so.2" --library-path "$libs" usr/bin/patchelf --set-interpreter "$libs/ld-linux-x86-64.so.2" --force-rpath --set-rpath "$libs" "$bin/$program"
done
ln -s postgis-3.control usr/share/postgresql/18/extension/postgis.control
ln -s ../share usr/lib/share
as=()
[ "$(id -u)" != 0 ] || { as=(runuser -u nobody --); chown nobody data; }
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust -N --locale=C >/dev/null

x=0.00012345678901234567
"${as[@]}" "$bin/postgres" --single -D "$dir/data" -c shared_preload_libraries=postgis-3 -c extra_float_digits=3 postgres >output 2>&1 <<SQL
create extension mobilitydb cascade
create table a as select tfloat '$x@2020-01-01' f, floatset '{$x}' s, floatspan '[$x,1]' p, stbox 'STBOX X(($x,1),(2,2))' b, tgeompoint 'Point($x 1)@2020-01-01' g
create table b (like a); copy a to '$dir/data/rows'; copy b from '$dir/data/rows'
select format('%s: tfloat=%s floatset=%s floatspan=%s stbox=%s tgeompoint=%s', mobilitydb_version(), a.f = b.f, a.s = b.s, a.p = b.p, a.b = b.b, a.g = b.g) from a, b
SQL
seen=$(grep -o 'MobilityDB [^"]*' output) || { cat output; exit 2; }
echo "$seen"
[ "$seen" = 'MobilityDB 1.3.0: tfloat=f floatset=f floatspan=f stbox=f tgeompoint=t' ]
