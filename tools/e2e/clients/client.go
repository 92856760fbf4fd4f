// etcd's Go client, as ../etcd_clients.py describes it.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	job, key, ctx := os.Args[1], os.Args[2], context.Background()
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[3:]})
	check(err)
	if job == "watch" {
		for response := range client.Watch(ctx, key, clientv3.WithCreatedNotify()) {
			check(response.Err())
			if response.Created {
				fmt.Println("> ready")
			}
			for _, event := range response.Events {
				fmt.Println(">", string(event.Kv.Value))
			}
		}
		log.Fatal("the watch has ended")
	}
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	check(err)
	go func() {
		<-session.Done()
		log.Fatal("the lease is lost")
	}()
	fmt.Println("> ready")
	var release func(context.Context) error
	if job == "lock" {
		mutex := concurrency.NewMutex(session, key)
		check(mutex.Lock(ctx))
		release = mutex.Unlock
	} else {
		election := concurrency.NewElection(session, key)
		check(election.Campaign(ctx, "candidate"))
		release = election.Resign
	}
	fmt.Println("> acquired")
	io.ReadAll(os.Stdin)
	check(release(ctx))
	fmt.Println("> released")
}
