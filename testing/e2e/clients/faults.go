// Causes the errors that need several members, or a fault.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

// While `isCutting` is set, the proxy closes each connection that carries this value.
var marked = bytes.Repeat([]byte("cut here "), 10)
var isCutting atomic.Bool

// The requests use the client's connection, but not its retries, which would hide some errors.
type member struct {
	*clientv3.Client
	kv  pb.KVClient
	id  uint64
	pid int
}

// Arguments: the address at which the last member is advertised to its peers, the one at which it listens, and then
// ENDPOINT=PID of three members.
func faults(arguments []string) {
	go proxy(arguments[0], arguments[1])
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	var members []member
	for _, argument := range arguments[2:] {
		members = append(members, connect(ctx, argument))
	}
	a, b, c := members[0], members[1], members[2]
	tooManyReads(ctx, a)
	cutConnections(ctx, members)
	cause(ctx, rpctypes.ErrTimeoutDueToLeaderFail, func() error {
		lead(ctx, members, a)
		defer pause(a)()
		return b.put(ctx, nil)
	})
	cause(ctx, rpctypes.ErrTimeout, func() error {
		defer pause(b, c)()
		return a.put(ctx, nil)
	})
	lead(ctx, members, a)
	stop(ctx, c)
	changeMembers(ctx, a, c)
}

func connect(ctx context.Context, argument string) member {
	endpoint, number, _ := strings.Cut(argument, "=")
	pid, err := strconv.Atoi(number)
	check(err)
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
	check(err)
	connected := member{Client: client, kv: pb.NewKVClient(client.ActiveConnection()), pid: pid}
	eventually(ctx, func() error {
		response, err := client.Get(ctx, "k")
		if err == nil {
			connected.id = response.Header.MemberId
		}
		return err
	})
	return connected
}

func (m member) put(ctx context.Context, value []byte) error {
	_, err := m.kv.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: value})
	return err
}

func eventually(ctx context.Context, attempt func() error) {
	for err := attempt(); err != nil; err = attempt() {
		if ctx.Err() != nil {
			log.Panic(err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// Retries an attempt until it returns the status of this error. The timing of a fault decides which error it causes.
func cause(ctx context.Context, wanted error, attempt func() error) {
	eventually(ctx, func() error {
		err := attempt()
		if !isStatusOf(err, wanted) {
			log.Printf("wanted %v, found %v", wanted, err)
			return fmt.Errorf("not caused: %w", wanted)
		}
		return nil
	})
	fmt.Println("caused:", wanted)
}

func isStatusOf(err, known error) bool {
	// The conversion would correct a wrong code. It leaves a few errors unchanged.
	converted, is := rpctypes.Error(err).(rpctypes.EtcdError)
	return errors.Is(rpctypes.Error(err), known) && (!is || converted.Code() == status.Code(err))
}

// Makes a member the leader, and waits until all members follow it.
func lead(ctx context.Context, members []member, leader member) {
	eventually(ctx, func() error {
		for _, m := range members {
			// Only the leader accepts this.
			_, _ = m.MoveLeader(ctx, leader.id)
			if err := m.put(ctx, nil); err != nil {
				return err
			}
		}
		state, err := leader.Status(ctx, leader.Endpoints()[0])
		if err == nil && state.Leader != leader.id {
			return fmt.Errorf("the leader is %x", state.Leader)
		}
		return err
	})
}

// Stops processes, and returns the function that continues them.
func pause(members ...member) func() {
	signal := func(signal syscall.Signal) {
		for _, m := range members {
			check(syscall.Kill(m.pid, signal))
		}
	}
	signal(syscall.SIGSTOP)
	return func() { signal(syscall.SIGCONT) }
}

func proxy(from, to string) {
	listener, err := net.Listen("tcp", from)
	check(err)
	for {
		near, err := listener.Accept()
		check(err)
		go func() {
			defer near.Close()
			far, err := net.Dial("tcp", to)
			if err != nil {
				return
			}
			defer far.Close()
			go func() { io.Copy(near, far); near.Close() }()
			buffer := make([]byte, 64<<10)
			for {
				count, err := near.Read(buffer)
				if err != nil || isCutting.Load() && bytes.Contains(buffer[:count], marked) {
					return
				}
				far.Write(buffer[:count])
			}
		}()
	}
}

// The memory for clients suffices for few of these responses at a time, and the others cannot wait forever.
func tooManyReads(ctx context.Context, m member) {
	for number := range 16 {
		eventually(ctx, func() error {
			_, err := m.Put(ctx, fmt.Sprint("large/", number), strings.Repeat("x", 1<<20))
			return err
		})
	}
	list := &pb.RangeRequest{Key: []byte("large/"), RangeEnd: []byte("large0")}
	cause(ctx, rpctypes.ErrTooManyRequests, func() error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		results := make(chan error, 1000)
		for range cap(results) {
			go func() {
				_, err := m.kv.Range(ctx, list, grpc.MaxCallRecvMsgSize(32<<20))
				results <- err
			}()
		}
		for range cap(results) {
			if err := <-results; err != nil {
				return err
			}
		}
		return nil
	})
}

func cutConnections(ctx context.Context, members []member) {
	other, behindProxy := members[0], members[2]
	cause(ctx, rpctypes.ErrTimeoutWaitAppliedIndex, func() error {
		lead(ctx, members, other)
		isCutting.Store(true)
		defer isCutting.Store(false)
		if err := other.put(ctx, marked); err != nil {
			return err
		}
		_, err := behindProxy.kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return err
	})
	cause(ctx, rpctypes.ErrTimeoutDueToConnectionLost, func() error {
		lead(ctx, members, behindProxy)
		isCutting.Store(true)
		defer isCutting.Store(false)
		return other.put(ctx, marked)
	})
}

// Ends a member while a watch is open.
func stop(ctx context.Context, m member) {
	stream, err := pb.NewWatchClient(m.ActiveConnection()).Watch(ctx)
	check(err)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("none")}}
	check(stream.Send(&pb.WatchRequest{RequestUnion: create}))
	_, err = stream.Recv()
	check(err)
	check(syscall.Kill(m.pid, syscall.SIGTERM))
	_, err = stream.Recv()
	expect(isStatusOf(err, rpctypes.ErrStopped), fmt.Sprint("end of a watch: ", err))
	fmt.Println("caused:", rpctypes.ErrStopped)
}

func changeMembers(ctx context.Context, leader, stopped member) {
	cluster, port := pb.NewClusterClient(leader.ActiveConnection()), 0
	add := func(isLearner bool) (*pb.MemberAddResponse, error) {
		urls := []string{fmt.Sprint("http://127.0.0.1:", port)}
		return cluster.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: urls, IsLearner: isLearner})
	}
	remove := func(id uint64) {
		eventually(ctx, func() error { _, err := leader.MemberRemove(ctx, id); return err })
	}
	// The id of a member follows from its URLs and the current second.
	addTwice := func() error {
		port++
		added, err := add(true)
		if err == nil {
			defer remove(added.Member.ID)
			_, err = add(true)
		}
		return err
	}
	cause(ctx, rpctypes.ErrUnhealthy, addTwice)
	remove(stopped.id)
	cause(ctx, rpctypes.ErrMemberExist, addTwice)
	cause(ctx, rpctypes.ErrMemberNotEnoughStarted, func() error {
		port++
		_, err := add(false)
		return err
	})
}
