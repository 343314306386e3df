// subscribe GROUP ADDRESS prints a record of "orders" with franz-go's default settings.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	client, err := kgo.NewClient(kgo.ConsumerGroup(os.Args[1]), kgo.SeedBrokers(os.Args[2]), kgo.ConsumeTopics("orders"))
	check(err)
	defer client.Close()
	fetches := client.PollFetches(context.Background())
	check(fetches.Err())
	fmt.Println(string(fetches.Records()[0].Value))
	check(client.CommitUncommittedOffsets(context.Background()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
