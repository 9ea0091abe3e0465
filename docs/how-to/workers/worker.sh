set -eu
post() { curl -fsS --max-time 60 -H "Authorization: Bearer $JOBS_TOKEN" "$JOBS_URL/v1/$1" -d "$2"; }
field() { printf %s "$job" | jq -r "$@"; }

running=true
trap running=false TERM

while $running; do
    job=$(post claim '{"queue": "images", "lease": 300, "wait": 20}')
    [ -n "$job" ] || continue
    path=$(field '.payload | fromjson | .path')
    if error=$(cp -- "$path" "$path.bak" 2>&1); then
        post "jobs/$(field .id)/ack" "$(field '{token}')"
    else
        post "jobs/$(field .id)/fail" "$(field --arg error "$error" '{token, $error}')"
    fi > /dev/null
done
