// Inserts, lists, claims, renews, completes and cancels with the client that openapi-generator has generated.
package main

import (
	"context"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"os"
	"reflect"

	"worker/raftq"
)

const queue = "/go/resize"

func must[Reply any](reply Reply, response *http.Response, err error) Reply {
	if err != nil {
		var body []byte
		if response != nil {
			body, _ = io.ReadAll(response.Body)
		}
		log.Panicf("%v: %s", err, body)
	}
	return reply
}

func expect(what string, actual, expected any) {
	if !reflect.DeepEqual(actual, expected) {
		log.Panicf("%s: expected %v, got %v", what, expected, actual)
	}
}

func job(key string, delayMs int64) raftq.Insert {
	return raftq.Insert{
		Queue: queue, Kind: raftq.PtrString("job"), Key: &key, DelayMs: &delayMs,
		KeepMs: raftq.PtrInt64(60_000), Value: map[string]any{"file": key},
	}
}

func main() {
	config := raftq.NewConfiguration()
	config.Servers[0].URL = os.Args[1]
	api, ctx := raftq.NewAPIClient(config).TasksAPI, context.Background()

	inserts := raftq.ModifyRequest{Inserts: []raftq.Insert{job("now", 0), job("obsolete", 60_000), job("later", 60_000)}}
	inserted := must(api.Modify(ctx).ModifyRequest(inserts).Execute()).Inserted
	expect("listed", len(must(api.Tasks(ctx).Queue(queue).Execute()).Tasks), 3)

	task := must(api.Claim(ctx).ClaimRequest(raftq.ClaimRequest{Queues: []string{queue}}).Execute()).Tasks[0]
	expect("claimed", task.Value, map[string]any{"file": "now"})

	renewal := raftq.RenewRequest{Tasks: []raftq.Renewal{{Id: task.Id, Version: task.Version}}, LeaseMs: raftq.PtrInt64(60_000)}
	renewed := must(api.Renew(ctx).RenewRequest(renewal).Execute()).Renewed[0]
	expect("lease extended", renewed.At > task.At, true)

	done := raftq.ModifyRequest{Completions: []raftq.JobCompletion{{Id: task.Id, Version: renewed.Version, Result: "small.png"}}}
	must(api.Modify(ctx).ModifyRequest(done).Execute())
	expect("result", must(api.Job(ctx, task.Id).Execute()).Result, "small.png")

	_, _, err := api.Modify(ctx).ModifyRequest(done).Execute()
	expect("second completion", err.(*raftq.GenericOpenAPIError).Model().(raftq.ProblemDetails).Code, "dependency")

	must(api.Cancel(ctx).CancelRequest(raftq.CancelRequest{Queue: raftq.PtrString(queue), Key: raftq.PtrString("obsolete")}).Execute())
	for index, state := range []string{"finished", "cancelled", "scheduled"} {
		expect("state", must(api.Job(ctx, inserted[index].Id).Execute()).State, state)
	}
	expect("listed jobs", len(must(api.Jobs(ctx).Path(queue).State("scheduled").Execute()).Tasks), 1)

	future := `{"id": "1", "version": 0, "queue": "q", "at": 0, "field_of_a_later_version": 1}`
	expect("error for an unknown field", json.Unmarshal([]byte(future), &task), nil)
}
