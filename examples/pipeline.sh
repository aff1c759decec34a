#!/bin/sh
# Three shell jobs that run in order. A failed step is retried, and the next step starts only after
# it has succeeded.
#
#     examples/pipeline.sh FOLDER          defines the jobs
#     tocsin worker shell                  runs them, on any machine that has the folder
#     tocsin job trigger pipeline/extract  starts them now, instead of at 03:00
set -eu

folder=${1:?usage: pipeline.sh FOLDER}

tocsin job create pipeline/extract --cron '0 3 * * *' --tz Europe/Berlin --cwd "$folder" --command '
  seq 1 100 > numbers.part && mv numbers.part numbers.txt
'

tocsin job create pipeline/transform --after pipeline/extract --cwd "$folder" --command '
  awk "{ sum += \$1 } END { print sum }" numbers.txt > sum.part && mv sum.part sum.txt
'

# Each attempt has a higher fencing token, so a frozen one cannot overwrite newer data.
tocsin job create pipeline/load --after pipeline/transform --cwd "$folder" --command '
  exec 9> load.lock && flock 9
  last=$(cat loaded.token 2> /dev/null || echo 0)
  [ "$TOCSIN_FENCING_TOKEN" -ge "$last" ] || { echo "stale fencing token"; exit 1; }
  echo "$TOCSIN_FENCING_TOKEN" > loaded.token
  cp sum.txt loaded.txt && cat loaded.txt
'
