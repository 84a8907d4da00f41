//! A bounded queue with one receiver.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker, ready},
};

use openraft::async_runtime::{
    Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::coop::poll_proceed;

/// An empty queue releases its memory if it has room for more messages than this.
const MAX_IDLE_CAPACITY: usize = 32;

pub(crate) struct Channel;

struct State<T> {
    messages: VecDeque<T>,
    capacity: usize,
    senders: usize,
    is_closed: bool,
    waiting_receiver: Option<Waker>,
    waiting_senders: Vec<Waker>,
}

pub(crate) struct Sender<T>(Arc<Mutex<State<T>>>);
pub(crate) struct WeakSender<T>(Arc<Mutex<State<T>>>);
pub(crate) struct Receiver<T>(Arc<Mutex<State<T>>>);

impl Mpsc for Channel {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn channel<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let state = Arc::new(Mutex::new(State {
            messages: VecDeque::new(),
            capacity,
            senders: 1,
            is_closed: false,
            waiting_receiver: None,
            waiting_senders: Vec::new(),
        }));
        (Sender(Arc::clone(&state)), Receiver(state))
    }
}

fn wake_receiver<T>(mut state: MutexGuard<'_, State<T>>) {
    let receiver = state.waiting_receiver.take();
    drop(state);
    receiver.into_iter().for_each(Waker::wake);
}

fn wake_senders<T>(mut state: MutexGuard<'_, State<T>>) {
    let senders = std::mem::take(&mut state.waiting_senders);
    drop(state);
    senders.into_iter().for_each(Waker::wake);
}

impl<T: Send> MpscSender<Channel, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        let mut message = Some(message);
        poll_fn(move |cx| {
            let mut state = self.0.lock();
            if let Some(message) = message.take_if(|_| state.is_closed) {
                return Poll::Ready(Err(SendError(message)));
            }
            if state.messages.len() >= state.capacity {
                let waiting = &mut state.waiting_senders;
                if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                    waiting.push(cx.waker().clone());
                }
                return Poll::Pending;
            }
            state.messages.extend(message.take());
            wake_receiver(state);
            Poll::Ready(Ok(()))
        })
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        if state.senders == 0 {
            wake_receiver(state);
        }
    }
}

impl<T: Send> MpscWeakSender<Channel, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.lock();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(Arc::clone(&self.0))
        })
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Receiver<T> {
    /// Takes the next message. If there is none, the next one wakes `waker`.
    fn take(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut state = self.0.lock();
        if let Some(message) = state.messages.pop_front() {
            wake_senders(state);
            return Ok(message);
        }
        if state.senders == 0 {
            return Err(TryRecvError::Disconnected);
        }
        if let Some(waker) = waker {
            state.messages.shrink_to(MAX_IDLE_CAPACITY);
            match &mut state.waiting_receiver {
                Some(waiting) => waiting.clone_from(waker),
                waiting => *waiting = Some(waker.clone()),
            }
        }
        Err(TryRecvError::Empty)
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        poll_fn(|cx| {
            let budget = ready!(poll_proceed(cx));
            let taken = self.take(Some(cx.waker()));
            if let Err(TryRecvError::Empty) = taken {
                return Poll::Pending;
            }
            budget.made_progress();
            Poll::Ready(taken.ok())
        })
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.take(None)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.waiting_receiver = None;
        // A message can own a sender, so it is dropped without the lock.
        let _unread = std::mem::take(&mut state.messages);
        wake_senders(state);
    }
}
