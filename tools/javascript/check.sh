#!/bin/sh
# Checks the format, the style and the JSDoc types of every script that exempt.txt does not list.
# `make check-js` installs the tools and runs this. With `--write`, it formats the scripts first.
set -eu

tools=build/javascript
PATH=$PWD/$tools/node_modules/.bin:$PATH
format_mode=${1:---check}

# shellcheck disable=SC2046 # No script has a space in its name.
set -- $(find analysis docs loadbalancer server tests -name '*.js' -not -path 'analysis/results/*' | grep -vxFf tools/javascript/exempt.txt)
[ $# -gt 0 ] || exit 0

# TypeScript's `checkJs` would also check the exempt files that these import, so each file opts in.
for script in "$@"; do
  if [ "$(head -n 1 "$script")" != "// @ts-check" ]; then
    echo "$script is not type-checked. Make '// @ts-check' its first line." >&2
    exit 1
  fi
done

prettier "$format_mode" --log-level warn --print-width 120 "$@"
eslint --config "$tools/eslint.config.js" --max-warnings 0 "$@"
tsc --project tools/javascript
