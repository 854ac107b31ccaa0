// Finds the node that has opened a connection. This needs Linux.

package main

import (
	"encoding/binary"
	"fmt"
	"math"
	"net"
	"os"
	"path/filepath"
	"syscall"
)

// nodeThatOpened returns nil if no node has the other end, for example because it has closed it.
// All peers of an etcd connect to the same address, so only the kernel can tell them apart.
func nodeThatOpened(accepted net.Conn, nodes []*node) *node {
	inode, err := socketInode(accepted.RemoteAddr().(*net.TCPAddr), accepted.LocalAddr().(*net.TCPAddr))
	if err != nil {
		return nil
	}

	socket := fmt.Sprintf("socket:[%d]", inode)
	for _, n := range nodes {
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", n.process.Load().Pid))
		for _, file := range files {
			if target, _ := os.Readlink(file); target == socket {
				return n
			}
		}
	}
	return nil
}

// The type of the following messages. See sock_diag(7).
const sockDiagByFamily = 20

// socketID is inet_diag_sockid.
type socketID struct {
	SourcePort, DestinationPort [2]byte
	Source, Destination         [16]byte
	Interface                   uint32
	Cookie                      uint64
}

// socketRequest is inet_diag_req_v2, after its header.
type socketRequest struct {
	Header                          syscall.NlMsghdr
	Family, Protocol, Extensions, _ uint8
	States                          uint32
	ID                              socketID
}

// socketResponse is inet_diag_msg, after its header.
type socketResponse struct {
	Header                                      syscall.NlMsghdr
	Family, State, Timer, Retransmits           uint8
	ID                                          socketID
	Expires, ReadQueue, WriteQueue, User, Inode uint32
}

func requestFor(source, destination *net.TCPAddr) socketRequest {
	const anyCookie = math.MaxUint64
	id := socketID{Cookie: anyCookie}
	binary.BigEndian.PutUint16(id.SourcePort[:], uint16(source.Port))
	binary.BigEndian.PutUint16(id.DestinationPort[:], uint16(destination.Port))
	copy(id.Source[:], source.IP.To4())
	copy(id.Destination[:], destination.IP.To4())

	size := uint32(binary.Size(socketRequest{}))
	header := syscall.NlMsghdr{Len: size, Type: sockDiagByFamily, Flags: syscall.NLM_F_REQUEST}
	return socketRequest{Header: header, Family: syscall.AF_INET, Protocol: syscall.IPPROTO_TCP, ID: id}
}

func socketInode(source, destination *net.TCPAddr) (uint32, error) {
	const kind = syscall.SOCK_RAW | syscall.SOCK_CLOEXEC
	descriptor, err := syscall.Socket(syscall.AF_NETLINK, kind, syscall.NETLINK_INET_DIAG)
	if err != nil {
		return 0, err
	}
	kernel := os.NewFile(uintptr(descriptor), "sock_diag")
	defer kernel.Close()

	if err := binary.Write(kernel, binary.NativeEndian, requestFor(source, destination)); err != nil {
		return 0, err
	}
	buffer := make([]byte, 4096)
	count, err := kernel.Read(buffer)
	if err != nil {
		return 0, err
	}

	var response socketResponse
	_, err = binary.Decode(buffer[:count], binary.NativeEndian, &response)
	if err != nil || response.Header.Type != sockDiagByFamily {
		return 0, fmt.Errorf("the kernel knows no socket from %v to %v", source, destination)
	}
	return response.Inode, nil
}
