package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// The guide on keyspaces has this function.
func inKeyspace(name string) []grpc.DialOption {
	named := func(ctx context.Context) context.Context {
		return metadata.AppendToOutgoingContext(ctx, "quorate-keyspace", name)
	}
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, request, reply any,
			conn *grpc.ClientConn, next grpc.UnaryInvoker, options ...grpc.CallOption) error {
			return next(named(ctx), method, request, reply, conn, options...)
		}),
		grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
			method string, next grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
			return next(named(ctx), desc, conn, method, options...)
		}),
	}
}

// Prints whether a lease is renewed in a keyspace with users, so that the login also needs the header.
func keepLease(endpoint, name string) {
	isRenewed := func(ctx context.Context, options []grpc.DialOption) bool {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, DialOptions: options,
			Username: "root", Password: "secret", DialTimeout: 30 * time.Second})
		check(err)
		defer client.Close()
		lease, err := client.Grant(ctx, 600)
		check(err)
		renewals, err := client.KeepAlive(ctx, lease.ID)
		check(err)
		return <-renewals != nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	fmt.Println("interceptors:", isRenewed(ctx, inKeyspace(name)))
}
