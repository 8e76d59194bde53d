// A worker that claims a task, renews the lease while it works, and then deletes the task and inserts a follow-up.
//
// Generate the client as docs/http.md describes, copy this file into that module, and start it with "go run .".
//
// After any error, the worker abandons its task, which is redelivered when the lease expires. To keep the task through
// a failover, retry the request with the same .IdempotencyKey(key).
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"time"

	"worker/raftq"
)

var claimant = fmt.Sprintf("mailer-%x", rand.Uint64()) // unique to this process

func main() {
	config := raftq.NewConfiguration()
	config.Servers[0].URL = "http://localhost:7677"
	api := raftq.NewAPIClient(config).TasksAPI
	for {
		if err := runOne(api); err != nil {
			log.Print(err)
			time.Sleep(time.Second)
		}
	}
}

func runOne(api *raftq.TasksAPIService) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel() // stops the work after an error

	claimed, _, err := api.Claim(ctx).ClaimRequest(raftq.ClaimRequest{
		Claimant: &claimant, Queues: []string{"/mail/out"}, WaitMs: raftq.PtrInt64(20_000),
	}).Execute()
	if err != nil || len(claimed.Tasks) == 0 {
		return err
	}
	task := claimed.Tasks[0]
	done := make(chan error, 1)
	go func() { done <- send(ctx, task.Value) }()

	version := task.Version
	for {
		select {
		case <-time.After(10 * time.Second): // a third of the default lease
			reply, _, err := api.Renew(ctx).RenewRequest(raftq.RenewRequest{
				Claimant: &claimant, Tasks: []raftq.Target{{Id: task.Id, Version: version}},
			}).Execute()
			if err != nil {
				return err
			}
			if len(reply.Lost) > 0 {
				return errors.New("lease lost")
			}
			version = reply.Renewed[0].Version
		case err := <-done:
			if err != nil {
				return err
			}
			_, _, err = api.Modify(ctx).ModifyRequest(raftq.ModifyRequest{
				Claimant: &claimant,
				Deletes:  []raftq.Delete{{Id: task.Id, Version: version}},
				Inserts:  []raftq.Insert{{Queue: "/mail/sent", Value: task.Value}},
			}).Execute()
			return err
		}
	}
}

func send(ctx context.Context, mail any) error {
	log.Println("sending", mail)
	select {
	case <-time.After(12 * time.Second): // your work goes here
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
