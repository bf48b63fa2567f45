/**
 * The shell scripts that the SSH store runs on the remote host. They need POSIX sh with GNU coreutils and findutils.
 *
 * The first argument of each script is the repository's root. Object data passes through standard input and output.
 */

/** Exit codes of the scripts. ssh itself exits with 255. */
export const EXIT_CODES = { noRoot: 40, notFound: 44, mismatch: 45, conflict: 46 } as const

/** Precedes the output of every script. The account's shell may print a greeting before it. */
export const OUTPUT_MARKER = '<holdfast-output>'

const STAGING_DIR = '.uploads'
/** The marker is printed in pieces, because a shell may echo the script. */
const PREAMBLE = `set -eu; printf '<%s>' holdfast-output; umask 027; cd -- "$1" || exit ${EXIT_CODES.noRoot}`

/**
 * A script fragment that exits with an error if permission to the path is denied, so that the path is not reported as
 * missing.
 */
const FAIL_IF_DENIED = `case $(LC_ALL=C stat -L -- "./$2" 2>&1) in *': Permission denied') echo "$2: Permission denied" >&2; exit 1 ;; esac`

/**
 * Returns a script fragment that writes standard input to a file and checks its SHA-256. Without the check, a broken
 * connection would be indistinguishable from the end of the input.
 */
const receiveFileScript = (file: string, digest: string) => `cat > ${file}
echo ${digest}"  "${file} | sha256sum -c --status - || exit ${EXIT_CODES.mismatch}`

/**
 * A script fragment that durably moves the staging file "$file" to its final path "$key". If "$mode" is `keep`, an
 * existing object is not overwritten. Makes three attempts, because a concurrent delete can remove the empty parent
 * directory.
 */
const PUBLISH_FILE = `sync -- "$file"
set --; dir=./$key
while dir=\${dir%/*}; [ "$dir" != . ]; do set -- "$@" "$dir"; done
for try in 1 2 3; do
  if mkdir -p -- "\${1:-.}" && if [ "$mode" = keep ]; then ln -T -- "$file" "./$key"; else mv -fT -- "$file" "./$key"; fi; then
    sync -- . "$@"
    placed=created
    break
  fi
  if [ -e "./$key" ]; then placed=exists; break; fi
done
[ -n "\${placed:-}" ]`

/**
 * The script that writes a small object from standard input. Arguments: root, key, SHA-256, `keep` or `replace`, unique
 * suffix. Prints `created` or `exists`.
 */
export const PUT = `${PREAMBLE}
key=$2; mode=$4; file=${STAGING_DIR}/put-$5
mkdir -p ${STAGING_DIR}
trap 'rm -f -- "$file"' EXIT
trap 'exit 1' HUP INT TERM
${receiveFileScript('"$file"', '"$3"')}
${PUBLISH_FILE}
echo "$placed"`

/** The script that reads the metadata of an object. Arguments: root, key. Prints the size and modification time. */
export const HEAD = `${PREAMBLE}
[ -f "./$2" ] || { ${FAIL_IF_DENIED}; exit ${EXIT_CODES.notFound}; }
stat -c '%s %.Y' -- "./$2"`

/**
 * The script that reads an object. Arguments: root, key, first byte (from 1). Prints a marker byte to confirm that the
 * object exists, followed by its content.
 */
export const GET = `${PREAMBLE}
[ -f "./$2" ] || { ${FAIL_IF_DENIED}; exit ${EXIT_CODES.notFound}; }
printf +
tail -c "+$3" -- "./$2"`

/**
 * The script that lists objects. Arguments: root, directory. Prints the path, size and modification time of each file
 * below the directory.
 */
export const LIST = `${PREAMBLE}
[ -d "./$2" ] || { ${FAIL_IF_DENIED}; exit 0; }
find "./$2" -ignore_readdir_race -path ./${STAGING_DIR} -prune -o -type f -printf '%p\\t%s\\t%T@\\n'`

/** The script that deletes an object. Arguments: root, key. Prints `deleted` or `absent`. */
export const DELETE = `${PREAMBLE}
[ -f "./$2" ] || { ${FAIL_IF_DENIED}; echo absent; exit 0; }
rm -f -- "./$2"
case $2 in */*) rmdir -p --ignore-fail-on-non-empty -- "\${2%/*}" || : ;; esac
echo deleted`

/** The script that starts a multipart upload. Arguments: root, upload ID, key. */
export const START_UPLOAD = `${PREAMBLE}
mkdir -p -- "${STAGING_DIR}/$2"
printf %s "$3" > "${STAGING_DIR}/$2/key.new"
mv -f -- "${STAGING_DIR}/$2/key.new" "${STAGING_DIR}/$2/key"`

/**
 * The script that stores one part of an upload from standard input. Arguments: root, upload ID, part number, SHA-256,
 * unique suffix.
 */
export const UPLOAD_PART = `${PREAMBLE}
cd -- "${STAGING_DIR}/$2" || exit ${EXIT_CODES.notFound}
${receiveFileScript('"part-$3.$5"', '"$4"')}
mv -f -- "part-$3.$5" "part-$3"`

/**
 * The script that completes a multipart upload: it joins the parts and checks the size and CRC32 of the result. Safe to
 * retry if interrupted.
 *
 * Arguments: repository directory, upload ID, key, size, CRC32, part numbers. Prints the object's size and modification
 * time.
 */
export const COMPLETE_UPLOAD = `${PREAMBLE}
up=${STAGING_DIR}/$2; key=$3; size=$4; crc=$5; mode=keep; file=$up/whole
[ -f "$up/key" ] || exit ${EXIT_CODES.notFound}
shift 5
: > "$file"
for number in "$@"; do cat -- "$up/part-$number" >> "$file"; done
found=$(stat -c %s -- "$file")
sum=$(gzip -1 -c -- "$file" | tail -c 8 | head -c 4 | od -An -tx1 | tr -d ' \\n')
[ "$found $sum" = "$size $crc" ] || { echo "$found $sum"; exit ${EXIT_CODES.mismatch}; }
${PUBLISH_FILE}
[ "$placed" = created ] || exit ${EXIT_CODES.conflict}
rm -rf -- "$up"
stat -c '%s %.Y' -- "./$key"`

/**
 * The script that prints the ID and key of each incomplete upload. As a side effect, the script deletes temporary files
 * that crashed writes left more than a day ago.
 *
 * Argument: repository directory.
 */
export const LIST_UPLOADS = `${PREAMBLE}
[ -d ${STAGING_DIR} ] || exit 0
find ${STAGING_DIR} -ignore_readdir_race -maxdepth 1 -name 'put-*' -mmin +1440 -delete
for up in ${STAGING_DIR}/*-*; do
  [ -d "$up" ] || continue
  printf '%s\\t%s\\n' "\${up##*/}" "$(cat -- "$up/key" 2>/dev/null || :)"
done`

/** The script that aborts a multipart upload. Arguments: root, upload ID. */
export const ABORT_UPLOAD = `${PREAMBLE}
rm -rf -- "${STAGING_DIR}/$2"`
