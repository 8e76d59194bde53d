// A worker that claims a task, renews the lease while it works, and then completes the task and inserts a follow-up.
//
// Generate the client as docs/http.md describes, copy this file into that module, and start it with "go run .".
//
// If the work fails, the node retries the task by its queue's settings "attempts" and "backoff_ms". If a request keeps
// failing, the worker abandons its task, which is redelivered when the lease expires.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"net/http"
	"time"

	"worker/raftq"
)

var claimant = fmt.Sprintf("mailer-%x", rand.Uint64()) // unique to this process

var errPermanent = errors.New("permanent failure") // wrap it to dead-letter a task at once

func main() {
	config := raftq.NewConfiguration()
	config.Servers[0].URL = "http://localhost:7677"
	config.HTTPClient = &http.Client{Timeout: 30 * time.Second}
	api := raftq.NewAPIClient(config).TasksAPI
	for {
		if err := runOne(api); err != nil {
			log.Print(err)
			time.Sleep(time.Second)
		}
	}
}

// call sends a request, and retries it with the same idempotency key, so that it is applied only once.
func call[Reply any](request func(key string) (Reply, *http.Response, error)) (Reply, error) {
	key := fmt.Sprintf("%s-%x", claimant, rand.Uint64())
	for attempt := 1; ; attempt++ {
		reply, response, err := request(key)
		isFinal := response != nil && response.StatusCode/100 == 4 && response.StatusCode != 408 && response.StatusCode != 429
		if err == nil || isFinal || attempt == 5 {
			return reply, err
		}
		time.Sleep(time.Duration(attempt) * time.Second)
	}
}

func runOne(api *raftq.TasksAPIService) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel() // stops the work after an error

	claimed, err := call(func(key string) (*raftq.ClaimReply, *http.Response, error) {
		return api.Claim(ctx).IdempotencyKey(key).ClaimRequest(raftq.ClaimRequest{
			Claimant: &claimant, Queues: []string{"/mail/out"}, WaitMs: raftq.PtrInt64(20_000),
		}).Execute()
	})
	if err != nil || len(claimed.Tasks) == 0 {
		return err
	}
	task := claimed.Tasks[0]
	work, stop := context.WithTimeout(ctx, 5*time.Minute)
	defer stop()
	done := make(chan error, 1)
	go func() { done <- send(work, task.Value) }()

	for {
		select {
		case <-time.After(10 * time.Second): // a third of the default lease
			reply, err := call(func(key string) (*raftq.RenewReply, *http.Response, error) {
				return api.Renew(ctx).IdempotencyKey(key).RenewRequest(raftq.RenewRequest{
					Claimant: &claimant, Tasks: []raftq.Renewal{{Id: task.Id, Version: task.Version}},
				}).Execute()
			})
			if err != nil {
				return err
			}
			if len(reply.Lost) > 0 {
				return errors.New("lease lost")
			}
			task.Version = reply.Renewed[0].Version
		case failure := <-done:
			_, err := call(func(key string) (*raftq.ModifyReply, *http.Response, error) {
				return api.Modify(ctx).IdempotencyKey(key).ModifyRequest(outcome(task, failure)).Execute()
			})
			return err
		}
	}
}

// outcome returns the request that completes a task with its follow-up, or reports its failure.
func outcome(task raftq.Task, failure error) raftq.ModifyRequest {
	request := raftq.ModifyRequest{Claimant: &claimant}
	completion := raftq.JobCompletion{Id: task.Id, Version: task.Version}
	if failure == nil {
		request.Inserts = []raftq.Insert{{Queue: "/mail/sent", Value: task.Value}}
	} else {
		completion.SetError(failure.Error())
		completion.SetRetry(!errors.Is(failure, errPermanent))
	}
	request.Completions = []raftq.JobCompletion{completion}
	return request
}

func send(ctx context.Context, mail any) error {
	log.Println("sending", mail)
	if mail == nil {
		return fmt.Errorf("%w: the task has no value", errPermanent)
	}
	select {
	case <-time.After(12 * time.Second): // your work goes here
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
